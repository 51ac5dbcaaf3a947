//! Adds an export to MLflow's model registry, as a `pyfunc` model.
//!
//! MLflow never checks that the files of a version exist, so the version is created last.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use downpour_checkpoint::manifest::Manifest;
use futures::future::BoxFuture;
use reqwest::Method;
use serde::Serialize;
use serde_json::{Value, json};

use crate::client::Result;
use crate::{Client, Error, JOB_TAG, now_ms};

/// The directory of the MLflow model that holds the export.
const DATA_DIR: &str = "export";
/// The Python version for environments that MLflow builds. The package supports others too.
const PYTHON: &str = "3.11";

/// Receives the bytes of a model's files that have been uploaded, and their total.
pub type UploadProgress = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// An export to register.
pub struct Model {
    /// The local directory that holds the export.
    pub directory: PathBuf,
    /// The name of the job that trained it.
    pub job: String,
    /// The name of the checkpoint that it was made from.
    pub checkpoint: String,
    /// The names of the input columns.
    pub columns: Vec<String>,
    /// The name and the width of each output that is returned by default.
    pub outputs: Vec<(String, usize)>,
}

/// A registered version.
#[derive(Serialize)]
pub struct Registered {
    name: String,
    version: String,
    /// The alias that now points at the version.
    pub alias: Option<String>,
    /// The argument for `mlflow.pyfunc.load_model`.
    pub uri: String,
    model_id: String,
    /// The run that trained the model.
    pub run_id: Option<String>,
}

/// A registered model, which need not exist yet, on the server at `MLFLOW_TRACKING_URI`.
pub struct Registry {
    client: Client,
    name: String,
    alias: Option<String>,
}

/// The experiment that a model goes into, and the run that trained it.
pub struct Origin {
    experiment: String,
    run: Option<String>,
}

/// Validates the name of a registered model by MLflow's rules.
///
/// # Errors
/// Fails with the rule that the name breaks.
pub fn parse_name(name: &str) -> std::result::Result<String, &'static str> {
    // MLflow accepts `@`, but would take it for the start of an alias in `models:/NAME/1`.
    let is_reserved = name.trim().is_empty() || name == "." || name.starts_with("..");
    match is_reserved || name.contains(['/', ':', '@']) || name.chars().count() > 256 {
        true => Err("a model name has 1 to 256 characters, none of which is `/`, `:` or `@`"),
        false => Ok(name.into()),
    }
}

/// Validates an alias by MLflow's rules.
///
/// # Errors
/// Fails with the rule that the alias breaks.
pub fn parse_alias(alias: &str) -> std::result::Result<String, &'static str> {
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
    /// Selects the model `name`, and an alias for the new version. Sends no request.
    ///
    /// # Errors
    /// Fails if the name, the alias or MLflow's environment variables are invalid.
    pub fn new(name: &str, alias: Option<String>) -> Result<Self> {
        let invalid = |problem: &str| Error::new(problem.into());
        let name = parse_name(name).map_err(invalid)?;
        alias.as_deref().map(parse_alias).transpose().map_err(invalid)?;
        let unset = "set MLFLOW_TRACKING_URI to the address of an MLflow server";
        let client = Client::new(Client::environment().ok_or_else(|| invalid(unset))?)?;
        let registry = client.setting("MLFLOW_REGISTRY_URI");
        if registry.is_some() && registry != client.setting("MLFLOW_TRACKING_URI") {
            let problem = "the tracking server must be the registry; unset MLFLOW_REGISTRY_URI";
            return Err(invalid(problem));
        }
        Ok(Self { client, name, alias })
    }

    /// Checks the connection and the credentials.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the request.
    pub fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // `/health` would also answer a request that the API refuses.
            self.client.get("registered-models/get", &[("name", &self.name)]).await.map(drop)
        })
    }

    /// Finds the run that wrote a checkpoint, and checks that the model's files can be stored.
    ///
    /// # Errors
    /// Fails if a request fails, or if the experiment's artifact location is not supported.
    pub fn origin<'a>(&'a self, manifest: &'a Manifest) -> BoxFuture<'a, Result<Origin>> {
        Box::pin(async move {
            let origin =
                match self.client.run_of_job(&manifest.job.name, &manifest.properties).await? {
                    Some(run) => Origin { experiment: run.experiment, run: Some(run.id) },
                    None => Origin { experiment: self.client.experiment().await?, run: None },
                };
            let query = [("experiment_id", origin.experiment.as_str())];
            let found = self.client.get("experiments/get", &query).await?;
            self.client.check_artifact_root(text(&found["experiment"], "artifact_location")?)?;
            Ok(origin)
        })
    }

    /// Uploads an export and makes it a new version.
    ///
    /// # Errors
    /// Fails if a file cannot be read or a request fails.
    pub fn add<'a>(
        &'a self,
        origin: Origin,
        model: &'a Model,
        progress: UploadProgress,
    ) -> BoxFuture<'a, Result<Registered>> {
        Box::pin(self.add_version(origin, model, progress))
    }

    async fn add_version(
        &self,
        Origin { experiment, run }: Origin,
        model: &Model,
        progress: UploadProgress,
    ) -> Result<Registered> {
        let Self { client, name, alias } = self;
        let tags = json!([
            {"key": JOB_TAG, "value": model.job},
            {"key": "downpour.checkpoint", "value": model.checkpoint},
        ]);
        // This name makes the model available as `runs:/RUN/model` too.
        let request = json!({
            "experiment_id": experiment, "name": "model", "source_run_id": run, "tags": tags,
        });
        let created = client.post("logged-models", request).await?;
        let info = &created["model"]["info"];
        let id = text(info, "model_id")?;
        let root = text(info, "artifact_uri")?;
        let files = model_files(model, id, run.as_deref());
        let uploaded = self.upload(id, root, model, files, progress).await;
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
            Err(error) if error.code != "RESOURCE_ALREADY_EXISTS" => return Err(error),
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
            set.map_err(|error| {
                failed(format!("{uri} was created, but lacks the alias {alias}"), error)
            })?;
        }
        Ok(Registered {
            name: name.clone(),
            version,
            alias: alias.clone(),
            uri,
            model_id: id.into(),
            run_id: run,
        })
    }

    /// Uploads the export and the generated `files` to the artifact location of the model `id`.
    async fn upload(
        &self,
        id: &str,
        root: &str,
        model: &Model,
        files: [(&str, String); 4],
        progress: UploadProgress,
    ) -> Result<()> {
        let exported = model.files();
        let exported = exported.map_err(|error| failed(model.directory.display(), error))?;
        let total = exported.iter().map(|(_, bytes)| bytes).sum();
        let mut done = 0;
        for (name, bytes) in exported {
            let action = format!("cannot upload {name}");
            let file = File::open(model.directory.join(&name));
            let file = file.map_err(|error| failed(&action, error))?;
            let content = Box::new(Upload { file, done, total, progress: progress.clone() });
            let path = format!("{DATA_DIR}/{name}");
            let uploaded = self.client.upload(root, &path, bytes, content).await;
            uploaded.map_err(|error| failed(&action, error))?;
            done += bytes;
        }
        for (name, content) in files {
            self.client.upload_text(root, name, content).await?;
        }
        let path = format!("logged-models/{id}/artifacts/directories");
        if Client::is_local(root) && self.client.get(&path, &[]).await?["files"].get(0).is_none() {
            return Err(Error::new(format!(
                "the server does not see the files that were written to {root}; export on its \
                 machine, or run `mlflow server --artifacts-destination URI` and use a new \
                 experiment"
            )));
        }
        Ok(())
    }
}

impl Model {
    /// Returns the name and the size of each file of the export.
    fn files(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_file() {
                files.push((entry.file_name().display().to_string(), metadata.len()));
            }
        }
        Ok(files)
    }
}

/// A file that reports its reads as the progress of a model's upload.
struct Upload {
    file: File,
    done: u64,
    total: u64,
    progress: UploadProgress,
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.done += count as u64;
        (self.progress)(self.done, self.total);
        Ok(count)
    }
}

fn failed(context: impl Display, cause: impl Display) -> Error {
    Error::new(format!("{context}: {cause}"))
}

fn text<'a>(object: &'a Value, field: &str) -> Result<&'a str> {
    object[field].as_str().ok_or_else(|| Error::new(format!("MLflow's response has no `{field}`")))
}

/// Returns the input and output schemas of the model's signature.
///
/// Every input has the type `any`. MLflow's other types refuse nulls in integers, lists and
/// unsigned IDs, and its scoring server silently casts values to them.
fn signature(columns: &[String], outputs: &[(String, usize)]) -> [Value; 2] {
    let mut inputs: Vec<Value> = Vec::new();
    for name in columns {
        // `a.b` is either a column of that name or a field of `a`, and MLflow drops other columns.
        let structs = name.match_indices('.').map(|(end, _)| &name[..end]);
        for column in structs.chain([name.as_str()]) {
            if inputs.iter().all(|input| input["name"] != column) {
                inputs
                    .push(json!({"type": "any", "name": column, "required": !name.contains('.')}));
            }
        }
    }
    let outputs = outputs.iter().map(|(name, width)| {
        let mut column = json!({"type": "double", "name": name, "required": true});
        if *width > 1 {
            column["type"] = "array".into();
            column["items"] = json!({"type": "double"});
        }
        column
    });
    [inputs.into(), outputs.collect()]
}

/// Returns the files that make an export an MLflow model. They are YAML, which includes JSON.
fn model_files(model: &Model, id: &str, run: Option<&str>) -> [(&'static str, String); 4] {
    let [inputs, outputs] =
        signature(&model.columns, &model.outputs).map(|schema| schema.to_string());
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
    // The package's name is not reserved on PyPI, where pip would install whoever has taken it.
    let packages = ["mlflow-skinny>=3", "pandas"];
    let requirements = format!(
        "# Add the path or URL of a wheel of Downpour {version}.\n{}\n",
        packages.join("\n")
    );
    let python = json!({
        "python": PYTHON, "build_dependencies": ["pip"], "dependencies": ["-r requirements.txt"],
    });
    let conda = json!({
        "name": "mlflow-env", "channels": ["conda-forge"],
        "dependencies": [format!("python={PYTHON}"), "pip", {"pip": packages}],
    });
    [
        ("requirements.txt", requirements),
        ("python_env.yaml", format!("{python:#}\n")),
        ("conda.yaml", format!("{conda:#}\n")),
        ("MLmodel", format!("{model:#}\n")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_aliases_follow_the_rules_of_mlflow() {
        assert!(["ctr", "ads.ctr v2", "größe"].iter().all(|name| parse_name(name).is_ok()));
        assert!(["", " ", "a/b", "a:b", "a@b", ".."].iter().all(|name| parse_name(name).is_err()));
        assert!(["Champion", "v", "v1a", "a-b_1"].iter().all(|alias| parse_alias(alias).is_ok()));
        assert!(["", "LATEST", "v1", "V20", "a.b"].iter().all(|alias| parse_alias(alias).is_err()));
    }

    #[test]
    fn environment_asks_no_index_for_this_package() {
        let model = Model {
            directory: PathBuf::new(),
            job: "ctr".into(),
            checkpoint: String::new(),
            columns: Vec::new(),
            outputs: Vec::new(),
        };
        let [(_, requirements), _, (_, conda), _] = model_files(&model, "m-1", None);
        for text in [requirements, conda] {
            assert!(text.contains("mlflow-skinny") && !text.contains("downpour"), "{text}");
        }
    }

    #[test]
    fn signature_allows_struct_fields_and_vector_outputs() {
        let columns = ["id", "user.age", "user.city"].map(String::from);
        let outputs = [("click".into(), 1), ("vector".into(), 4)];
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
