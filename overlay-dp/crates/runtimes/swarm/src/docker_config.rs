//! Reads the configuration of Docker's client, so that our commands agree with `docker`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use data_encoding::{BASE64, BASE64URL};
use overlay_core::shell;
use overlay_docker_api::parse_config;
use serde_json::Value;

use crate::SOCKET;

/// The key of Docker Hub's credentials.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// The socket of the daemon that `docker` would use, unless another is `given`.
///
/// # Errors
/// Fails if `DOCKER_HOST` or the context names anything but a Unix socket.
pub fn docker_socket(given: Option<PathBuf>) -> Result<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .map(|value| value.to_string_lossy().into_owned())
            .filter(|value| !value.is_empty())
    };
    if let Some(socket) = given {
        return Ok(socket);
    }
    let (host, context) = (variable("DOCKER_HOST"), variable("DOCKER_CONTEXT"));
    resolve(host, context, &directory())
}

fn resolve(host: Option<String>, context: Option<String>, dir: &Path) -> Result<PathBuf> {
    let context = context
        .unwrap_or_else(|| text(&read_json(&dir.join("config.json"))["currentContext"]).to_owned());
    let (source, host) = match (host, context.as_str()) {
        (None, "" | "default") => return Ok(SOCKET.into()),
        (None, name) => {
            let entries = dir
                .join("contexts/meta")
                .read_dir()
                .into_iter()
                .flatten()
                .flatten();
            let found = entries
                .map(|entry| read_json(&entry.path().join("meta.json")))
                .find(|meta| meta["Name"] == name);
            (
                format!("Docker's context '{name}'"),
                text(&found.unwrap_or_default()["Endpoints"]["docker"]["Host"]).to_owned(),
            )
        }
        (Some(host), _) => ("DOCKER_HOST".to_owned(), host),
    };
    host.strip_prefix("unix://")
        .map(PathBuf::from)
        .with_context(|| {
            format!(
                "{source} names no Unix socket: start this command with 'docker run' or 'docker \
                 exec', which follow it, or give --docker-socket {SOCKET} for this machine's \
                 Docker"
            )
        })
}

/// What `docker login` has stored for an image's registry, encoded for Docker's API.
pub fn credentials(image: &str) -> Result<String> {
    let file = directory().join("config.json");
    let registry = registry_of(image);
    let login = login_for(&read_json(&file), registry).with_context(|| {
        format!(
            "{} has no password for {registry}: run 'docker login {}' without a credential helper",
            file.display(),
            shell::quote(registry)
        )
    })?;
    Ok(BASE64URL.encode(login.to_string().as_bytes()))
}

fn registry_of(image: &str) -> &str {
    let is_host = |name: &str| {
        name == "localhost" || name.contains(['.', ':']) || name.contains(char::is_uppercase)
    };
    match image.split_once('/') {
        Some(("docker.io" | "index.docker.io", _)) => DOCKER_HUB,
        Some((host, _)) if is_host(host) => host,
        _ => DOCKER_HUB,
    }
}

/// A registry's password or tokens. Older clients and other programs store them under a URL.
fn login_for(config: &Value, registry: &str) -> Option<Value> {
    let entries = config["auths"].as_object()?;
    let has_host = |url: &str| {
        url.split_once("://")
            .map_or(url, |(_, rest)| rest)
            .split('/')
            .next()
            == Some(registry)
    };
    let entry = entries
        .get(registry)
        .or_else(|| Some(entries.iter().find(|(url, _)| has_host(url))?.1))?;
    // Go ignores the case of a field's name.
    let field = |name| {
        let mut fields = entry.as_object().into_iter().flatten();
        fields
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map_or("", |(_, value)| text(value))
    };
    let pair = BASE64
        .decode(field("auth").replace(['\r', '\n'], "").as_bytes())
        .ok()?;
    let pair = String::from_utf8_lossy(&pair);
    let (user, password) = pair
        .split_once(':')
        .unwrap_or((field("username"), field("password")));
    let (identity_token, registry_token) = (field("identitytoken"), field("registrytoken"));
    ([user, identity_token, registry_token] != [""; 3]).then(|| {
        let fields = [
            ("username", user),
            ("password", password.trim_matches('\0')),
            ("identitytoken", identity_token),
            ("registrytoken", registry_token),
            ("serveraddress", registry),
        ];
        fields
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .collect()
    })
}

fn directory() -> PathBuf {
    let given = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    given
        .or_else(|| Some(std::env::home_dir()?.join(".docker")))
        .unwrap_or_default()
}

fn read_json(file: &Path) -> Value {
    parse_config(&std::fs::read(file).unwrap_or_default()).unwrap_or_default()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn credentials_are_found_as_by_docker() {
        let auth = |pair: &str| BASE64.encode(pair.as_bytes());
        let config = json!({"auths": {
            DOCKER_HUB: {"auth": auth("hub:a:b")},
            "https://url.example:5000/v2/": {"auth": auth("url:secret")},
            "http://plain.example": {"auth": auth("outdated:secret")},
            "plain.example": {"Username": "plain", "password": "secret"},
            "token.example": {"auth": auth("0000:"), "identitytoken": "refresh"},
            "helper.example": {},
        }});
        for (image, expected) in [
            ("team/app", Some(["hub", "a:b", ""])),
            ("index.docker.io/team/app", Some(["hub", "a:b", ""])),
            ("url.example:5000/app", Some(["url", "secret", ""])),
            ("url.example/app", None),
            ("plain.example/app", Some(["plain", "secret", ""])),
            ("token.example/app", Some(["0000", "", "refresh"])),
            ("helper.example/app", None),
            ("Registry/app", None),
        ] {
            let login = login_for(&config, registry_of(image));
            let found = login.as_ref().map(|login| {
                ["username", "password", "identitytoken"].map(|key| text(&login[key]))
            });
            assert_eq!(found, expected, "{image}");
        }
    }

    #[test]
    fn another_daemon_is_followed_or_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (name, host) in [("near", "unix:///near.sock"), ("far", "ssh://far")] {
            let meta = dir.path().join("contexts/meta").join(name);
            std::fs::create_dir_all(&meta).unwrap();
            std::fs::write(
                meta.join("meta.json"),
                json!({"Name": name, "Endpoints": {"docker": {"Host": host}}}).to_string(),
            )
            .unwrap();
        }
        std::fs::write(
            dir.path().join("config.json"),
            r#"{"currentContext": "near"}"#,
        )
        .unwrap();
        for (host, context, expected) in [
            (None, None, Some("/near.sock")),
            (None, Some("default"), Some(SOCKET)),
            (None, Some("far"), None),
            (None, Some("unknown"), None),
            (Some("unix:///other.sock"), Some("far"), Some("/other.sock")),
            (Some("tcp://far:2376"), None, None),
        ] {
            let socket = resolve(
                host.map(str::to_owned),
                context.map(str::to_owned),
                dir.path(),
            );
            assert_eq!(
                socket.ok(),
                expected.map(PathBuf::from),
                "{host:?} {context:?}"
            );
        }
    }
}
