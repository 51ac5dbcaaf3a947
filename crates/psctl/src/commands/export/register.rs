//! `psctl export --register`: adds an export to MLflow's model registry, as a `pyfunc` model.
//!
//! MLflow never checks that the files of a version exist, so the version is created last.

use std::fs::File;
use std::io::Cursor;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use downpour_checkpoint::manifest::Manifest;
use downpour_engine::mlflow::{Client, Method, now_ms};
use downpour_predict::{Column, Output, Predictor};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::Exit;

/// The directory of the MLflow model that holds the export.
const DATA_DIR: &str = "export";
/// The Python version for environments that MLflow builds. The package supports others too.
const PYTHON: &str = "3.11";

/// A registered version, as `psctl export` prints it.
#[derive(Serialize)]
pub(super) struct Registered {
    name: String,
    version: String,
    pub(super) alias: Option<String>,
    /// The argument for `mlflow.pyfunc.load_model`.
    pub(super) uri: String,
    model_id: String,
    pub(super) run_id: Option<String>,
}

/// A valid name and alias, and a server that has answered.
pub(super) struct Registry {
    client: Client,
    name: String,
    alias: Option<String>,
}

/// The experiment that a model goes into, and the run that trained it.
pub(super) struct Origin {
    experiment: String,
    run: Option<String>,
}

/// Validates the value of `--register` by MLflow's rules.
pub(super) fn parse_name(name: &str) -> Result<String, &'static str> {
    // MLflow accepts `@`, but would take it for the start of an alias in `models:/NAME/1`.
    let is_reserved = name.trim().is_empty() || name == "." || name.starts_with("..");
    match is_reserved || name.contains(['/', ':', '@']) || name.chars().count() > 256 {
        true => Err("a model name has 1 to 256 characters, none of which is `/`, `:` or `@`"),
        false => Ok(name.into()),
    }
}

/// Validates the value of `--alias` by MLflow's rules.
pub(super) fn parse_alias(alias: &str) -> Result<String, &'static str> {
    let number = alias.strip_prefix(['v', 'V']).filter(|rest| !rest.is_empty());
    let is_allowed = |c: char| c.is_alphanumeric() || "_-".contains(c);
    if !(1..=255).contains(&alias.len()) || !alias.chars().all(is_allowed) {
        Err("an alias has 1 to 255 letters, digits, `_` and `-`")
    } else if alias.eq_ignore_ascii_case("latest")
        || number.is_some_and(|number| number.chars().all(|c| c.is_ascii_digit()))
    {
        Err("MLflow reserves `latest` and names such as `v1`")
    } else {
        Ok(alias.into())
    }
}

impl Registry {
    pub(super) async fn connect(name: &str, alias: Option<String>) -> anyhow::Result<Self> {
        let usage = |problem: &str| Exit::Usage(format!("--register: {problem}"));
        let unset = "set MLFLOW_TRACKING_URI to the address of an MLflow server";
        let client = Client::new(Client::environment().ok_or_else(|| usage(unset))?);
        let client = client.map_err(|error| usage(&error.to_string()))?;
        let registry = client.setting("MLFLOW_REGISTRY_URI");
        if registry.is_some() && registry != client.setting("MLFLOW_TRACKING_URI") {
            bail!(usage("the tracking server must be the registry; unset MLFLOW_REGISTRY_URI"));
        }
        // `/health` would also answer a request that the API refuses.
        client.get("registered-models/get", &[("name", name)]).await.context("--register")?;
        Ok(Self { client, name: name.into(), alias })
    }

    /// Finds the run that wrote a checkpoint, and checks that the model's files can be stored.
    pub(super) async fn origin(&self, manifest: &Manifest) -> anyhow::Result<Origin> {
        let origin = match self.client.run_of_job(&manifest.job.name, &manifest.labels).await? {
            Some(run) => Origin { experiment: run.experiment, run: Some(run.id) },
            None => Origin { experiment: self.client.experiment().await?, run: None },
        };
        let query = [("experiment_id", origin.experiment.as_str())];
        let found = self.client.get("experiments/get", &query).await?;
        self.client.check_artifact_root(text(&found["experiment"], "artifact_location")?)?;
        Ok(origin)
    }

    /// Uploads the export in `directory` and makes it a new version.
    pub(super) async fn add(&self, origin: Origin, directory: &Path) -> anyhow::Result<Registered> {
        let (Self { client, name, alias }, Origin { experiment, run }) = (self, origin);
        // The export has just computed the checksums of its tables.
        let predictor = Predictor::load_verifying(&directory.to_string_lossy(), 0)?;
        let tags = json!([
            {"key": "downpour.job", "value": predictor.job()},
            {"key": "downpour.checkpoint", "value": predictor.version()},
        ]);
        // This name makes the model available as `runs:/RUN/model` too.
        let request = json!({
            "experiment_id": experiment, "name": "model", "source_run_id": run, "tags": tags,
        });
        let created = client.post("logged-models", request).await?;
        let info = &created["model"]["info"];
        let (id, root) = (text(info, "model_id")?, text(info, "artifact_uri")?);
        let files = model_files(predictor.columns(), predictor.outputs(), id, run.as_deref());
        let uploaded = self.upload(id, root, directory, files).await;
        let status = if uploaded.is_ok() { "READY" } else { "UPLOAD_FAILED" };
        let update = json!({"model_id": id, "status": format!("LOGGED_MODEL_{status}")});
        let updated = client.call(Method::PATCH, &format!("logged-models/{id}"), update).await;
        uploaded?;
        updated?;
        if let Some(run) = &run {
            let output = json!({"run_id": run, "models": [{"model_id": id, "step": 0}]});
            client.post("runs/outputs", output).await?;
        }
        match client.post("registered-models/create", json!({"name": name})).await {
            Err(error) if error.code != "RESOURCE_ALREADY_EXISTS" => return Err(error.into()),
            _ => {}
        }
        let source = format!("models:/{id}");
        let request =
            json!({"name": name, "source": source, "model_id": id, "run_id": run, "tags": tags});
        let version = match client.post("model-versions/create", request).await {
            // Only the response may be lost, and a second request would add a second version.
            Err(error) if error.code.is_empty() => {
                let filter = format!("source_path = '{source}'");
                let found = client.get("model-versions/search", &[("filter", &filter)]).await?;
                found["model_versions"].get(0).cloned().ok_or(error)?
            }
            created => created?["model_version"].take(),
        };
        let version = text(&version, "version")?.to_owned();
        let uri = format!("models:/{name}/{version}");
        if let Some(alias) = alias {
            let request = json!({"name": name, "alias": alias, "version": version});
            let set = client.post("registered-models/alias", request).await;
            set.with_context(|| format!("{uri} was created, but lacks the alias {alias}"))?;
        }
        let (name, alias) = (name.clone(), alias.clone());
        Ok(Registered { name, version, alias, uri, model_id: id.into(), run_id: run })
    }

    /// Uploads the export and the generated `files` to the artifact location of the model `id`.
    async fn upload(
        &self,
        id: &str,
        root: &str,
        directory: &Path,
        files: [(&str, String); 4],
    ) -> anyhow::Result<()> {
        let style =
            ProgressStyle::with_template("uploading {msg} {wide_bar} {bytes}/{total_bytes}")?;
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            let (name, metadata) = (entry.file_name().display().to_string(), entry.metadata()?);
            if metadata.is_file() {
                let bar = ProgressBar::new(metadata.len()).with_style(style.clone());
                let content = bar.with_message(name.clone()).wrap_read(File::open(entry.path())?);
                let path = format!("{DATA_DIR}/{name}");
                let upload = self.client.upload(root, &path, metadata.len(), content);
                upload.await.with_context(|| format!("cannot upload {name}"))?;
            }
        }
        for (name, content) in files {
            self.client.upload(root, name, content.len() as u64, Cursor::new(content)).await?;
        }
        if Client::is_local(root) {
            let path = format!("logged-models/{id}/artifacts/directories");
            ensure!(
                self.client.get(&path, &[]).await?["files"].get(0).is_some(),
                "the server does not see the files that were written to {root}; run this command \
                 on its machine, or start it with --artifacts-destination and use a new experiment"
            );
        }
        Ok(())
    }
}

fn text<'a>(object: &'a Value, field: &str) -> anyhow::Result<&'a str> {
    object[field].as_str().with_context(|| format!("MLflow's response has no `{field}`"))
}

/// Returns the input and output schemas of the model's signature.
///
/// Every input has the type `any`. MLflow's other types refuse nulls in integers, lists and
/// unsigned IDs, and its scoring server silently casts values to them.
fn signature(columns: &[Column], outputs: &[Output]) -> [Value; 2] {
    let mut inputs: Vec<Value> = Vec::new();
    for Column { name, .. } in columns {
        // `a.b` is either a column of that name or a field of `a`, and MLflow drops other columns.
        let structs = name.match_indices('.').map(|(end, _)| &name[..end]);
        for column in structs.chain([name.as_str()]) {
            if inputs.iter().all(|input| input["name"] != column) {
                inputs
                    .push(json!({"type": "any", "name": column, "required": !name.contains('.')}));
            }
        }
    }
    let outputs = outputs.iter().filter(|output| !output.optional).map(|output| {
        let mut column = json!({"type": "double", "name": output.name, "required": true});
        if output.width > 1 {
            (column["type"], column["items"]) = ("array".into(), json!({"type": "double"}));
        }
        column
    });
    [inputs.into(), outputs.collect()]
}

/// Returns the files that make an export an MLflow model. They are YAML, which includes JSON.
fn model_files(
    columns: &[Column],
    outputs: &[Output],
    id: &str,
    run: Option<&str>,
) -> [(&'static str, String); 4] {
    let [inputs, outputs] = signature(columns, outputs).map(|schema| schema.to_string());
    let created = std::time::UNIX_EPOCH + std::time::Duration::from_millis(now_ms());
    let created = humantime::format_rfc3339_micros(created).to_string();
    let version = env!("CARGO_PKG_VERSION");
    let model = json!({
        "flavors": {"python_function": {
            "loader_module": "downpour.mlflow", "data": DATA_DIR, "python_version": PYTHON,
            "env": {"conda": "conda.yaml", "virtualenv": "python_env.yaml"},
        }},
        "signature": {"inputs": inputs, "outputs": outputs},
        "model_id": id, "model_uuid": id, "run_id": run,
        "utc_time_created": created.replace('T', " ").trim_end_matches('Z'),
    });
    let packages = [format!("downpour[mlflow]=={version}")];
    let python = json!({
        "python": PYTHON, "build_dependencies": ["pip"], "dependencies": ["-r requirements.txt"],
    });
    let conda = json!({
        "name": "mlflow-env", "channels": ["conda-forge"],
        "dependencies": [format!("python={PYTHON}"), "pip", {"pip": packages}],
    });
    [
        ("requirements.txt", packages.join("\n") + "\n"),
        ("python_env.yaml", format!("{python:#}\n")),
        ("conda.yaml", format!("{conda:#}\n")),
        ("MLmodel", format!("{model:#}\n")),
    ]
}

#[cfg(test)]
mod tests {
    use downpour_predict::ColumnKind;

    use super::*;

    #[test]
    fn names_and_aliases_follow_the_rules_of_mlflow() {
        assert!(["ctr", "ads.ctr v2", "größe"].iter().all(|name| parse_name(name).is_ok()));
        assert!(["", " ", "a/b", "a:b", "a@b", ".."].iter().all(|name| parse_name(name).is_err()));
        assert!(["Champion", "v", "v1a", "a-b_1"].iter().all(|alias| parse_alias(alias).is_ok()));
        assert!(["", "LATEST", "v1", "V20", "a.b"].iter().all(|alias| parse_alias(alias).is_err()));
    }

    #[test]
    fn signature_allows_struct_fields_and_omits_optional_outputs() {
        let columns = ["id", "user.age", "user.city"]
            .map(|name| Column { name: name.into(), kind: ColumnKind::Key });
        let output = |(name, width, optional): (&str, usize, bool)| {
            let (name, output) = (name.into(), "output".into());
            Output { name, output, start: 0, width, sigmoid: false, optional }
        };
        let outputs = [("click", 1, false), ("vector", 4, false), ("user", 4, true)].map(output);
        let [inputs, outputs] = signature(&columns, &outputs);
        let input = |name, required| json!({"type": "any", "name": name, "required": required});
        let optional = ["user", "user.age", "user.city"].map(|name| input(name, false));
        assert_eq!(inputs, json!([&[input("id", true)][..], &optional].concat()));
        let expected = json!([
            {"type": "double", "name": "click", "required": true},
            {"type": "array", "items": {"type": "double"}, "name": "vector", "required": true},
        ]);
        assert_eq!(outputs, expected);
    }
}
