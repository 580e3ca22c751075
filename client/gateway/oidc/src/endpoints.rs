//! Where a gateway's protocols are, and the settings with which their clients use a key there.

use serde::{Deserialize, Serialize};

/// It cannot be resolved.
const NO_ADDRESS: &str = "http://address.invalid";

/// The addresses that clients are given. `None` for a protocol that the gateway does not know of.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Endpoints {
    /// The URL of S3.
    pub s3: Option<String>,
    /// Kafka's `HOST:PORT`.
    pub kafka: Option<String>,
    /// Whether Kafka's port has TLS.
    pub has_kafka_tls: bool,
    /// The URL below which MLflow and the Hub are.
    pub api: Option<String>,
}

/// Lines to copy for the clients of one protocol.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The protocol's name.
    pub title: &'static str,
    /// The lines. An unknown address leaves a variable as it is, or leads nowhere.
    pub text: String,
    /// Whether they are for a shell. Kafka's are properties.
    pub is_shell: bool,
    /// Whether they have the address.
    pub has_address: bool,
}

impl Endpoints {
    /// The settings for S3, MLflow, the Hub and Kafka.
    pub fn settings(&self, key: &str, secret: &str) -> [Settings; 4] {
        let below_api = |path| self.api.as_ref().map(|api| format!("{api}/{path}"));
        let s3 = [("AWS_REGION", "us-east-1"), ("AWS_ACCESS_KEY_ID", key), ("AWS_SECRET_ACCESS_KEY", secret)];
        let mlflow = [("MLFLOW_TRACKING_USERNAME", key), ("MLFLOW_TRACKING_PASSWORD", secret)];
        let token = format!("{key}:{secret}");
        let hub = [("HF_TOKEN", token.as_str()), ("HF_HUB_DISABLE_XET", "1")];

        [
            exports("S3", "AWS_ENDPOINT_URL", self.s3.clone(), &s3),
            exports("MLflow", "MLFLOW_TRACKING_URI", below_api("mlflow"), &mlflow),
            exports("Hugging Face", "HF_ENDPOINT", below_api("hub"), &hub),
            self.kafka_properties(key, secret),
        ]
    }

    fn kafka_properties(&self, key: &str, secret: &str) -> Settings {
        let address = self.kafka.as_ref().map(|address| format!("bootstrap.servers={address}\n")).unwrap_or_default();
        let protocol = if self.has_kafka_tls { "SASL_SSL" } else { "SASL_PLAINTEXT" };
        let login = format!("sasl.mechanism=PLAIN\nsasl.username={key}\nsasl.password={secret}");
        let text = format!("{address}security.protocol={protocol}\n{login}");
        Settings { title: "Kafka", text, is_shell: false, has_address: self.kafka.is_some() }
    }
}

fn exports(title: &'static str, variable: &str, address: Option<String>, others: &[(&str, &str)]) -> Settings {
    // Without an address, a client would send the key to its maker's service.
    let first = address.as_deref().map_or_else(|| format!("\"${{{variable}:-{NO_ADDRESS}}}\""), shell_word);
    let mut lines = vec![format!("export {variable}={first}")];
    lines.extend(others.iter().map(|(name, value)| format!("export {name}={}", shell_word(value))));
    Settings { title, text: lines.join("\n"), is_shell: true, has_address: address.is_some() }
}

/// An address comes from another machine, and must not become a command.
fn shell_word(text: &str) -> String {
    match text.chars().all(|letter| letter.is_ascii_alphanumeric() || ":/._-".contains(letter)) {
        true => text.into(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_stays_text_in_a_shell() {
        let endpoints = Endpoints { s3: Some("http://a/$(b)'c".into()), ..Endpoints::default() };
        let [s3, mlflow, ..] = endpoints.settings("KEY", "SECRET");
        assert_eq!(s3.text.lines().next().unwrap(), r"export AWS_ENDPOINT_URL='http://a/$(b)'\''c'");
        assert!(!mlflow.has_address && mlflow.text.contains("${MLFLOW_TRACKING_URI:-http://address.invalid}"));
    }
}
