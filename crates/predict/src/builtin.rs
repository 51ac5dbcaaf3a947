//! The dense networks of the built-in models, as ONNX graphs. `worker/src/models` has the models
//! that are trained, and the `check` that it stores with a job proves that the two agree.
//!
//! Copying slices of the rows costs ONNX Runtime more than multiplying by zeros. The graphs
//! therefore rearrange the weights instead, which the runtime does once, when it loads them.

use std::collections::BTreeMap;

use downpour_features::{Feature, Schema};
use downpour_model::signature::{OutputKind, Signature};
use downpour_model::{BuiltIn, Kind, ModelSpec};

use crate::onnx::proto::{
    AttributeProto, GraphProto, INT64, NodeProto, TensorProto, ValueInfoProto,
};
use crate::onnx::{Input, Part, Pool, Source};
use crate::{Graph, Output};

/// The default of both normalizations in PyTorch and ONNX.
const EPSILON: f32 = 1e-5;

/// Returns the network of a built-in model. `weights` has the shapes of the job's dense variables.
///
/// Returns `None` if the model is not built in, or if these are not its variables.
#[must_use]
pub fn graph(model: &ModelSpec, weights: &BTreeMap<String, Vec<u64>>) -> Option<Graph> {
    let BuiltIn { kind, check, .. } = model.built_in()?;
    let schema = model.schema.as_ref()?;
    let mut builder = Builder {
        variables: weights,
        proto: GraphProto { name: kind.name().into(), ..GraphProto::default() },
        graph: Graph { check: check.clone(), ..Graph::default() },
    };
    match kind {
        Kind::MatrixFactorization => builder.factorization(schema.features())?,
        _ => builder.predictor(*kind, schema, &model.signature)?,
    }
    let Builder { proto, graph, .. } = builder;
    (graph.weights.len() == weights.len()).then(|| Graph { template: proto.into_model(), ..graph })
}

/// A graph under construction. Values are referred to by name. The methods that return an `Option`
/// return `None` if the job's variables or schema are not those of the model.
struct Builder<'a> {
    variables: &'a BTreeMap<String, Vec<u64>>,
    proto: GraphProto,
    graph: Graph,
}

impl Builder<'_> {
    fn factorization(&mut self, features: &[Feature]) -> Option<()> {
        let [user, item, ..] = features else { return None };
        let dim = (user.dim == item.dim).then_some(user.dim as usize)?;
        let user = self.rows("rows.user", std::slice::from_ref(user), dim);
        let item = self.rows("rows.item", std::slice::from_ref(item), dim);
        let products = self.op("Mul", &[&user, &item]);
        let axes = self.integers(&[1]);
        let score = self.op("ReduceSum", &[&products, &axes]);
        for (name, value, width) in [("score", score, 1), ("user", user, dim), ("item", item, dim)]
        {
            self.output(name, &value, width);
            self.graph.predictions.push(Output {
                name: name.into(),
                output: name.into(),
                start: 0,
                width,
                sigmoid: false,
                softmax: false,
                classes: Vec::new(),
                negative_sampling_rate: None,
                optional: name != "score",
            });
        }
        Some(())
    }

    fn predictor(&mut self, kind: Kind, schema: &Schema, signature: &Signature) -> Option<()> {
        let features = schema.features();
        let count = schema.numbers().len();
        let labels = schema.labels().len();
        let kinds = schema.labels().iter().map(|label| signature.kind_for(&label.name));
        let binary = Vec::from_iter(kinds.map(|kind| kind == Some(OutputKind::Logits)));
        // Each row starts with the key's linear weight. In `lr`, there is nothing else.
        let dim = |feature: &Feature| if kind == Kind::Logistic { 0 } else { feature.dim as usize };
        let row = |feature| (0..=dim(feature)).map(|at| at == 0);
        let is_linear = Vec::from_iter(features.iter().flat_map(row));
        let rows = (!features.is_empty()).then(|| self.rows("rows", features, is_linear.len()));
        let numbers =
            (count > 0).then(|| self.input("numbers", count, Source::Numbers { range: None }));
        // If the objectives differ, only the binary labels receive the terms of the keys.
        let shared =
            Vec::from_iter(binary.iter().map(|&is_binary| is_binary || !binary.contains(&true)));
        let mut sum = match kind {
            Kind::Logistic if labels == 1 && is_linear.len() + count > 0 => {
                self.weight("bias", &[])?
            }
            Kind::Logistic | Kind::MatrixFactorization => return None,
            Kind::DeepFm | Kind::WideDeep => {
                self.mlp(rows.as_ref()?, &is_linear, numbers.as_deref(), count, labels)?
            }
        };
        if let (Some(rows), Kind::DeepFm) = (&rows, kind) {
            let dim = dim(features.first()?);
            features.iter().all(|feature| feature.dim as usize == dim).then_some(())?;
            sum = self.pairs(rows, features.len(), dim, &shared, &sum);
        } else if let Some(rows) = &rows {
            let factors = Vec::from_iter(is_linear.iter().map(|&linear| f32::from(linear)));
            sum = self.add_term(rows, &factors, &shared, &sum);
        }
        if let (Some(numbers), Kind::Logistic | Kind::DeepFm) = (&numbers, kind) {
            let weight = match kind {
                Kind::Logistic => {
                    self.weight("numbers", &[count]).map(|vector| self.column(&vector))?
                }
                _ => self.weight("numbers", &[count, labels])?,
            };
            sum = self.op("Gemm", &[numbers, &weight, &sum]);
        }
        self.output("output", &sum, labels);
        for (start, (label, &sigmoid)) in schema.labels().iter().zip(&binary).enumerate() {
            let name = label.name.clone();
            let output = "output".into();
            self.graph.predictions.push(Output {
                name,
                output,
                start,
                width: 1,
                sigmoid,
                softmax: false,
                classes: Vec::new(),
                negative_sampling_rate: label.negative_sampling_rate,
                optional: false,
            });
        }
        Some(())
    }

    /// Adds the linear and pairwise terms of a factorization machine to `sum`.
    fn pairs(
        &mut self,
        rows: &str,
        features: usize,
        dim: usize,
        shared: &[bool],
        sum: &str,
    ) -> String {
        let shape = self.integers(&[-1, features as i64, dim as i64 + 1]);
        let rows = self.op("Reshape", &[rows, &shape]);
        let axes = self.integers(&[1]);
        let squares = self.op("Mul", &[&rows, &rows]);
        let [total, sum_of_squares] = [rows, squares]
            .map(|terms| self.op_with("ReduceSum", &[&terms, &axes], &[("keepdims", 0)]));
        // Σ_{i<j} ⟨v_i, v_j⟩ = ½ (‖Σ v_i‖² − Σ ‖v_i‖²)
        let square_of_sum = self.op("Mul", &[&total, &total]);
        let pairs = self.op("Sub", &[&square_of_sum, &sum_of_squares]);
        let factors = |linear, embedding| [vec![linear], vec![embedding; dim]].concat();
        let sum = self.add_term(&total, &factors(1.0, 0.0), shared, sum);
        self.add_term(&pairs, &factors(0.0, 0.5), shared, &sum)
    }

    /// Adds the product of `x` and the vector `factors` to the `shared` columns of `sum`.
    fn add_term(&mut self, x: &str, factors: &[f32], shared: &[bool], sum: &str) -> String {
        let row = |factor| shared.iter().map(move |&is_shared| factor * f32::from(is_shared));
        let matrix = Vec::from_iter(factors.iter().flat_map(row));
        let matrix = self.floats(&[factors.len() as u64, shared.len() as u64], &matrix);
        self.op("Gemm", &[x, &matrix, sum])
    }

    /// Applies the multilayer perceptron to the embeddings in `rows` and to `count` numbers.
    fn mlp(
        &mut self,
        rows: &str,
        is_linear: &[bool],
        numbers: Option<&str>,
        count: usize,
        labels: usize,
    ) -> Option<String> {
        let mut x = match numbers {
            Some(numbers) => self.op_with("Concat", &[rows, numbers], &[("axis", 1)]),
            None => rows.into(),
        };
        let mut width = is_linear.iter().filter(|&&linear| !linear).count() + count;
        for layer in 0.. {
            let name = |suffix: &str| format!("deep.{layer}.{suffix}");
            let is_last = self.shape(&format!("deep.{}.weight", layer + 1)).is_none();
            let next =
                if is_last { labels } else { *self.shape(&name("weight"))?.first()? as usize };
            let mut weight = self.weight(&name("weight"), &[next, width])?;
            let mut bias = self.weight(&name("bias"), &[next])?;
            if layer == 0 {
                weight = self.skip_columns(&weight, &[is_linear, &vec![false; count]].concat());
            }
            let mut norm = None;
            if !is_last && self.shape(&name("norm.weight")).is_some() {
                let mut get = |suffix: &str| self.weight(&name(suffix), &[next]);
                let scale = get("norm.weight")?;
                let shift = get("norm.bias")?;
                match (get("norm.running_mean"), get("norm.running_var")) {
                    // In evaluation, batch normalization is part of the linear layer.
                    (Some(mean), Some(variance)) => {
                        let epsilon = self.floats(&[], &[EPSILON]);
                        let variance = self.op("Add", &[&variance, &epsilon]);
                        let std = self.op("Sqrt", &[&variance]);
                        let scale = self.op("Div", &[&scale, &std]);
                        let column = self.column(&scale);
                        let centered = self.op("Sub", &[&bias, &mean]);
                        let scaled = self.op("Mul", &[&centered, &scale]);
                        weight = self.op("Mul", &[&weight, &column]);
                        bias = self.op("Add", &[&scaled, &shift]);
                    }
                    (None, None) => norm = Some((scale, shift)),
                    _ => return None,
                }
            }
            x = self.op_with("Gemm", &[&x, &weight, &bias], &[("transB", 1)]);
            if is_last {
                break;
            }
            if let Some((scale, shift)) = norm {
                x = self.op("LayerNormalization", &[&x, &scale, &shift]);
            }
            (x, width) = (self.op("Relu", &[&x]), next);
        }
        Some(x)
    }

    /// Inserts a column of zeros into a matrix for each input that is `skipped`.
    fn skip_columns(&mut self, matrix: &str, skipped: &[bool]) -> String {
        let pads = self.integers(&[0, 1, 0, 0]);
        let padded = self.op("Pad", &[matrix, &pads]);
        let mut next = 1..;
        let index = |&skip: &bool| if skip { 0 } else { next.next().unwrap_or_default() };
        let indices = self.integers(&Vec::from_iter(skipped.iter().map(index)));
        self.op_with("Gather", &[&padded, &indices], &[("axis", 1)])
    }

    /// Turns a vector into a matrix with one column.
    fn column(&mut self, vector: &str) -> String {
        let axes = self.integers(&[1]);
        self.op("Unsqueeze", &[vector, &axes])
    }

    fn shape(&self, name: &str) -> Option<&[u64]> {
        self.variables.get(&format!("net/{name}")).map(Vec::as_slice)
    }

    /// Uses the dense variable of this name and shape.
    fn weight(&mut self, name: &str, shape: &[usize]) -> Option<String> {
        self.shape(name)?.iter().map(|&size| size as usize).eq(shape.iter().copied()).then(|| {
            self.graph.weights.push(format!("net/{name}"));
            format!("net/{name}")
        })
    }

    fn rows(&mut self, name: &str, features: &[Feature], width: usize) -> String {
        let part = |feature: &Feature| Part {
            table: feature.table.clone(),
            features: Some(vec![feature.name.clone()]),
            pool: Pool::Feature,
            weighted: true,
            padding: None,
        };
        self.input(name, width, Source::Rows { parts: features.iter().map(part).collect() })
    }

    fn input(&mut self, name: &str, width: usize, source: Source) -> String {
        self.graph.inputs.push(Input { name: name.into(), source });
        self.proto.input.push(ValueInfoProto::batch(name, &[width]));
        name.into()
    }

    fn output(&mut self, name: &str, value: &str, width: usize) {
        let input = vec![value.into()];
        let output = vec![name.into()];
        let op_type = "Identity".into();
        self.proto.node.push(NodeProto { input, output, op_type, attribute: Vec::new() });
        self.proto.output.push(ValueInfoProto::batch(name, &[width]));
        self.graph.outputs.push(name.into());
    }

    fn op(&mut self, op: &str, inputs: &[&str]) -> String {
        self.op_with(op, inputs, &[])
    }

    fn op_with(&mut self, op: &str, inputs: &[&str], attributes: &[(&str, i64)]) -> String {
        let name = format!("{op}_{}", self.proto.node.len());
        let attribute = |&(name, value): &(&str, i64)| AttributeProto {
            name: name.into(),
            f: None,
            i: Some(value),
            r#type: 2,
        };
        self.proto.node.push(NodeProto {
            input: inputs.iter().map(|&input| input.into()).collect(),
            output: vec![name.clone()],
            op_type: op.into(),
            attribute: attributes.iter().map(attribute).collect(),
        });
        name
    }

    fn floats(&mut self, shape: &[u64], values: &[f32]) -> String {
        self.constant(TensorProto::floats("", shape, values))
    }

    fn integers(&mut self, values: &[i64]) -> String {
        let dims = vec![values.len() as i64];
        let raw_data = bytemuck::cast_slice(values).into();
        self.constant(TensorProto {
            dims,
            data_type: INT64,
            name: String::new(),
            raw_data,
            ..Default::default()
        })
    }

    fn constant(&mut self, tensor: TensorProto) -> String {
        let name = format!("constant_{}", self.proto.initializer.len());
        self.proto.initializer.push(TensorProto { name: name.clone(), ..tensor });
        name
    }
}

#[cfg(test)]
mod tests {
    use downpour_model::{Network, Options};

    use super::*;

    #[test]
    fn custom_model_with_a_built_in_name_has_no_graph() {
        let schema = "dim = 2\n[[key]]\ncolumn = 'a'\n[[label]]\ncolumn = 'y'";
        let has_graph = |network: &Network, weights: &[(&str, &[u64])]| {
            let model = ModelSpec::new(Some(network.clone()), Schema::parse(schema).ok());
            let weights =
                weights.iter().map(|(name, shape)| (format!("net/{name}"), shape.to_vec()));
            graph(&model, &weights.collect()).is_some()
        };
        let deepfm = BuiltIn { kind: Kind::DeepFm, options: Options::default(), check: None };
        let deepfm = Network::BuiltIn(deepfm);
        let weight = ("deep.0.weight", &[1, 2][..]);
        let bias = ("deep.0.bias", &[1][..]);
        assert!(has_graph(&deepfm, &[weight, bias]));
        assert!(!has_graph(&Network::Custom("deepfm".into()), &[weight, bias]));
        assert!(!has_graph(&deepfm, &[weight]));
        assert!(!has_graph(&deepfm, &[weight, bias, ("gate", &[2])]));
        assert!(!has_graph(&deepfm, &[("deep.0.weight", &[1, 3]), bias]));
    }
}
