//! `manifests`: renders the Helm chart to the plain Kubernetes manifests. They are part of the
//! repository, and end with a hash of the chart and themselves, so that checking them needs no Helm.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use crate::process::{root, run, step};
use crate::sources;

const SEAL: &str = "# Generated from ../helm by 'cargo xtask manifests': ";

/// Each manifest's file, the chart's value for it, and its first lines.
const MANIFESTS: [(&str, &str, &str); 2] = [
    (
        "overlay-dp.yaml",
        "remove=false",
        "\
# Pods on an overlay-dp network, on every node of a Kubernetes cluster:
#
#   kubectl apply -f overlay-dp.yaml
#
# Before that, set the image, and the pods' subnet below if the cluster's range is not 10.244.0.0/16. The
# Containerfile beside this file builds the image.
",
    ),
    (
        "remove.yaml",
        "remove=true",
        "\
# Removes overlay-dp from every node. First move the pods to another network, as theirs ends here. Then:
#
#   kubectl delete -f overlay-dp.yaml
#   kubectl apply -f remove.yaml
#   kubectl -n kube-system rollout status daemonset/overlay-dp-remove
#   kubectl delete -f remove.yaml
",
    ),
];
/// Values that turn on the parts of the chart that the manifests lack.
const OPTIONS: &str = "network.subnet6=fd00::/64,network.encrypted=true,metrics.port=9478";

/// Checks the chart, and writes the manifests.
///
/// # Errors
/// Returns an error if `helm` is missing, or rejects the chart.
pub fn write() -> Result<()> {
    let chart = dist("helm/overlay-dp");
    let mut lint = Command::new("helm");
    lint.args(["lint", "--quiet", "--strict", "--set", OPTIONS]);
    run(lint.arg("--values").arg(dist("helm/k3s.yaml")).arg(&chart))?;
    for (file, value, head) in MANIFESTS {
        let mut helm = Command::new("helm");
        helm.args(["template", "--set", value]).arg(&chart);
        let done = helm.stderr(Stdio::inherit()).output()?;
        ensure!(done.status.success(), "helm can't render {file}");
        let rendered = String::from_utf8(done.stdout)?;
        let lines = rendered.trim().trim_start_matches("---\n").lines();
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("# Source: "));
        let body: String = lines.flat_map(|line| [line, "\n"]).collect();
        let path = dist("kubernetes").join(file);
        let text = sealed(&format!("{head}{body}"))?;
        fs::write(&path, text).with_context(|| format!("can't write {}", path.display()))?;
        step(format!("{} written", path.display()));
    }
    Ok(())
}

/// Appends the line with the hash.
fn sealed(text: &str) -> Result<String> {
    let hash = Sha256::new().chain_update(sources::hash(&dist("helm"))?);
    let hash = HEXLOWER.encode(&hash.chain_update(text).finalize()[..8]);
    Ok(format!("{text}{SEAL}{hash}\n"))
}

fn dist(path: &str) -> PathBuf {
    root().join("overlay-dp/dist").join(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifests_are_those_of_the_chart() {
        for (file, ..) in MANIFESTS {
            let text = fs::read_to_string(dist("kubernetes").join(file)).unwrap();
            let (body, _) = text.split_once(SEAL).unwrap();
            let advice = "change only the chart, and run 'cargo xtask manifests'";
            assert!(sealed(body).unwrap() == text, "{file}: {advice}");
        }
    }

    #[test]
    fn the_chart_has_the_version_of_the_program() {
        let chart = fs::read_to_string(dist("helm/overlay-dp/Chart.yaml")).unwrap();
        let version = env!("CARGO_PKG_VERSION");
        let wanted = format!("version: {version}\nappVersion: \"{version}\"\n");
        assert!(chart.ends_with(&wanted), "{chart}");
    }
}
