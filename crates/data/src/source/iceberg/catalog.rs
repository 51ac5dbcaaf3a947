//! Loads a table's metadata from an Iceberg REST catalog, with PyIceberg's environment variables.

use std::time::Duration;

use downpour_features::{Error, Result};
use serde_json::Value;
use url::{Url, form_urlencoded};

use crate::source::rest::Service;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Separates the levels of a namespace in a URL.
const UNIT_SEPARATOR: &str = "\x1f";

/// Returns the metadata of the table `name`, which is `path` without its scheme.
pub(super) fn load_table(path: &str, name: &str) -> Result<Value> {
    let parts = name.split_once('/').map(|(catalog, table)| (catalog, table.rsplit_once('.')));
    let Some((catalog, Some((namespace, table)))) = parts else {
        return Err(Error::file(
            path,
            "name an Iceberg table as iceberg://CATALOG/NAMESPACE.TABLE",
        ));
    };
    let variables = format!("PYICEBERG_CATALOG__{}__", catalog.to_uppercase().replace('-', "_"));
    let setting =
        |key: &str| std::env::var(format!("{variables}{key}")).ok().filter(|text| !text.is_empty());
    let connect = |key: &str| {
        let service = setting(key).and_then(|url| Service::new("Iceberg catalog", &url, TIMEOUT));
        let reason =
            format!("the REST catalog's address is unknown; set {variables}{key} to its URL");
        service.ok_or_else(|| Error::file(path, reason))
    };
    let request = |service: &Service, url: Url, form: Option<String>| {
        let is_login = form.is_some();
        let (status, body) = service.request(url.clone(), form)?;
        let fix = match status.as_u16() {
            200 if body.is_object() => return Ok(body),
            _ if is_login => format!("{variables}CREDENTIAL and {variables}SCOPE"),
            401 | 403 | 419 => format!("{variables}TOKEN or {variables}CREDENTIAL"),
            _ => format!("the table's name, {variables}URI and {variables}WAREHOUSE"),
        };
        Err(Error::file(path, format!("the catalog answered {url} with {status}; check {fix}")))
    };

    let mut service = connect("URI")?;
    service.token = setting("TOKEN");
    if let (None, Some(credential)) = (&service.token, setting("CREDENTIAL")) {
        let (id, secret) = credential.split_once(':').unwrap_or(("", &credential));
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("grant_type", "client_credentials")
            .append_pair("client_id", id)
            .append_pair("client_secret", secret)
            .append_pair("scope", setting("SCOPE").as_deref().unwrap_or("catalog"))
            .finish();
        let answer = match setting("OAUTH2_SERVER_URI") {
            Some(_) => {
                let issuer = connect("OAUTH2_SERVER_URI")?;
                request(&issuer, issuer.url.clone(), Some(form))?
            }
            None => request(&service, service.endpoint(&["v1", "oauth", "tokens"]), Some(form))?,
        };
        service.token = answer["access_token"].as_str().map(String::from);
    }
    let mut url = service.endpoint(&["v1", "config"]);
    if let Some(warehouse) = setting("WAREHOUSE") {
        url.query_pairs_mut().append_pair("warehouse", &warehouse);
    }
    let config = request(&service, url, None)?;
    let prefix = ["overrides", "defaults"].iter().find_map(|part| config[part]["prefix"].as_str());
    // The prefix is already escaped, and may have several segments.
    let base = service.endpoint(&["v1"]);
    service.url.set_path(&format!("{}/{}", base.path(), prefix.unwrap_or_default()));
    let namespace = namespace.replace('.', UNIT_SEPARATOR);
    let url = service.endpoint(&["namespaces", &namespace, "tables", table]);
    Ok(request(&service, url, None)?["metadata"].take())
}
