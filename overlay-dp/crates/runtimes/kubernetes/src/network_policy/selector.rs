//! Label selectors.

use serde::Deserialize;

use super::objects::Labels;
use crate::or_default;

/// Selects objects that meet all requirements. An empty selector selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Selector {
    #[serde(deserialize_with = "or_default")]
    match_labels: Labels,
    #[serde(deserialize_with = "or_default")]
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default)]
struct Requirement {
    key: String,
    operator: String,
    #[serde(deserialize_with = "or_default")]
    values: Vec<String>,
}

impl Selector {
    pub fn is_empty(&self) -> bool {
        self.match_labels.is_empty() && self.match_expressions.is_empty()
    }

    pub fn matches(&self, labels: &Labels) -> bool {
        let mut wanted = self.match_labels.iter();
        wanted.all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(|it| it.matches(labels))
    }
}

impl Requirement {
    fn matches(&self, labels: &Labels) -> bool {
        let value = labels.get(&self.key);
        let is_listed = value.is_some_and(|value| self.values.contains(value));
        match self.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn every_requirement_must_be_fulfilled() {
        let labels = [("app", "web"), ("tier", "front")];
        let labels: Labels = labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        let matches = |selector: Value| {
            let selector: Selector = serde_json::from_value(selector).unwrap();
            selector.matches(&labels)
        };
        let expression = |key: &str, operator: &str, values: Value| {
            matches(json!({ "matchExpressions": [
                { "key": key, "operator": operator, "values": values },
            ] }))
        };
        assert!(matches(json!({})));
        assert!(matches(
            json!({ "matchLabels": null, "matchExpressions": null })
        ));
        assert!(matches(
            json!({ "matchLabels": { "app": "web", "tier": "front" } })
        ));
        assert!(!matches(
            json!({ "matchLabels": { "app": "web", "tier": "back" } })
        ));
        assert!(expression("app", "In", json!(["api", "web"])));
        assert!(!expression("app", "In", json!(["api"])));
        assert!(!expression("none", "In", json!(["web"])));
        assert!(!expression("app", "NotIn", json!(["web"])));
        assert!(expression("app", "NotIn", json!(["api"])));
        assert!(expression("none", "NotIn", json!(["web"])));
        assert!(expression("app", "Exists", json!(null)));
        assert!(!expression("none", "Exists", json!(null)));
        assert!(!expression("app", "DoesNotExist", json!(null)));
        assert!(expression("none", "DoesNotExist", json!(null)));
        assert!(!expression("app", "Resembles", json!(["web"])));
        let both = json!({
            "matchLabels": { "app": "web" },
            "matchExpressions": [{ "key": "tier", "operator": "DoesNotExist" }],
        });
        assert!(!matches(both));
    }
}
