//! The runtime's input: the configuration on standard input, and the environment variables.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::path::PathBuf;

use overlay_api::{Attachment, AttachmentRef, Instance, Pod};
use overlay_core::model::{MacAddr, Name, check_name};
use overlay_core::policy::RateLimit;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::error::{CONFIG, DECODE, ENVIRONMENT, Error, Result, UNSUPPORTED, VERSION};
use super::ignored;
use super::nomad::Allocation;
use crate::limit::enforceable;
use crate::plugins::network::Make;
use crate::plugins::ports::PortMapping;

/// The supported versions of the protocol, oldest first.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// The names of all fields that are read. Go ignores case when it reads names, so runtimes written
/// in Go may spell them as in their structs, such as containerd's `HostPort`.
pub const FIELDS: [&str; 41] = [
    "cniVersion",
    "name",
    "network",
    "instance",
    "socket",
    "create",
    "subnet",
    "subnet6",
    "gateway",
    "ipRange",
    "ipv6",
    "internal",
    "encrypted",
    "multicast",
    "ipam",
    "runtimeConfig",
    "prevResult",
    VALID_ATTACHMENTS,
    "containerID",
    "ifname",
    "aliases",
    "ips",
    "mac",
    "portMappings",
    "hostPort",
    "containerPort",
    "protocol",
    "hostIP",
    "dns",
    "args",
    "nameservers",
    "search",
    "domain",
    "servers",
    "searches",
    "options",
    "bandwidth",
    "egressRate",
    "egressBurst",
    "ingressRate",
    "ingressBurst",
];
/// The field for [`valid`].
const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";
/// Fields whose contents keep their spelling, because their names are not in [`FIELDS`].
const FOREIGN: [&str; 3] = ["aliases", "ipam", "prevResult"];
/// The fields that DEL and GC need.
const IDENTITY: [&str; 5] = [
    "cniVersion",
    "name",
    "instance",
    "socket",
    VALID_ATTACHMENTS,
];
/// What cri-dockerd, containerd and CRI-O send as the burst if only the rate is set, in bits.
const NO_BURST: [u64; 4] = [0, i32::MAX as u64, u32::MAX as u64, u32::MAX as u64 * 8 - 1];
/// The length of the container id's prefix that is the container's name if it has no other.
const SHORT_ID: usize = 12;

/// A network configuration, as the runtime passes it.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    pub cni_version: String,
    /// The configuration's name.
    pub name: String,
    /// The cluster's network [default: the configuration's name]: see [`Config::network`].
    network: Option<String>,
    instance: Option<String>,
    socket: Option<PathBuf>,
    /// Parsed from the same JSON object.
    #[serde(skip)]
    pub make: Make,
    /// See [`ignored::fields`].
    #[serde(skip)]
    pub ignored: Vec<String>,
    ipam: Option<Value>,
    /// Both are read leniently, because releases up to 0.5.0 accept anything there.
    #[serde(default)]
    dns: Value,
    #[serde(default)]
    args: Value,
    #[serde(default, deserialize_with = "object")]
    pub runtime_config: RuntimeConfig,
    pub prev_result: Option<Value>,
    #[serde(rename = "cni.dev/valid-attachments")]
    valid: Option<Vec<Valid>>,
}

/// What the runtime adds for the capabilities in the configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RuntimeConfig {
    aliases: Aliases,
    pub ips: Vec<String>,
    mac: Option<String>,
    pub port_mappings: Vec<PortMapping>,
    #[serde(deserialize_with = "object")]
    pub dns: Dns,
    #[serde(deserialize_with = "object")]
    pub bandwidth: Bandwidth,
}

/// Additional names of the container.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
enum Aliases {
    /// By the name of the configuration.
    Each(BTreeMap<String, Vec<String>>),
    All(Vec<String>),
}

impl Default for Aliases {
    fn default() -> Self {
        Aliases::All(Vec::new())
    }
}

/// Limits what the container sends and receives. Rates are in bits per second, and 0 is no limit.
/// Bursts are in bits.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Bandwidth {
    egress_rate: u64,
    egress_burst: u64,
    ingress_rate: u64,
    ingress_burst: u64,
}

impl Bandwidth {
    /// The limit for what it sends.
    pub fn limit(&self) -> Option<RateLimit> {
        in_bytes(self.egress_rate, self.egress_burst)
    }

    /// The limit for what it receives.
    pub fn ingress_limit(&self) -> Option<RateLimit> {
        in_bytes(self.ingress_rate, self.ingress_burst)
    }
}

fn in_bytes(rate: u64, burst: u64) -> Option<RateLimit> {
    let burst = (!NO_BURST.contains(&burst)).then_some(burst / 8);
    // Rounded up, because 0 would be no limit.
    enforceable(rate.div_ceil(8), burst)
}

/// The DNS settings for the container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Dns {
    pub servers: Vec<String>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

/// An attachment that GC must keep.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
pub struct Valid {
    #[serde(rename = "containerID")]
    pub id: String,
    pub ifname: String,
}

/// An environment variable; `None` if it is empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The protocol version for the reply: the one of the input, or the newest if that is unknown.
pub fn version_of(input: &Value) -> &str {
    let asked = input["cniVersion"].as_str();
    let known = asked.filter(|asked| VERSIONS.contains(asked));
    known.unwrap_or(VERSIONS[VERSIONS.len() - 1])
}

impl Config {
    /// Parses only the fields that identify the configuration's attachments, so that an error
    /// elsewhere doesn't prevent a DEL or a GC.
    ///
    /// # Errors
    /// Fails if one of these fields is invalid.
    pub fn identity(mut input: Value) -> Result<Config> {
        spell(&mut input);
        if let Some(fields) = input.as_object_mut() {
            fields.retain(|name, _| IDENTITY.contains(&name.as_str()));
        }
        Config::parse(input)
    }

    /// Parses a configuration.
    ///
    /// # Errors
    /// Fails if a field is invalid, or the configuration can't be supported.
    pub fn parse(mut input: Value) -> Result<Config> {
        spell(&mut input);
        let asked = input["cniVersion"].as_str().unwrap_or("0.1.0");
        if !VERSIONS.contains(&asked) {
            let known = VERSIONS.join(", ");
            return Err(
                Error::new(VERSION, format!("CNI version {asked} is not supported"))
                    .details(format!("supported are {known}")),
            );
        }
        let mut config: Config = read(&input)?;
        config.make = read(&input)?;
        config.ignored = ignored::fields(&input);
        config.add_conventions();
        if config.name.is_empty() {
            return Err(Error::new(CONFIG, "the configuration has no name"));
        }
        let no_ipam = |ipam: &Value| [json!({}), json!([])].contains(ipam);
        if !config.ipam.as_ref().is_none_or(no_ipam) {
            return Err(Error::new(
                UNSUPPORTED,
                "overlay-dp assigns addresses itself: remove 'ipam' from the configuration",
            ));
        }
        Ok(config)
    }

    /// Fills in what the runtime hasn't given from `dns` and `args.cni`, as in CNI's CONVENTIONS.md.
    fn add_conventions(&mut self) {
        let (runtime, args) = (&mut self.runtime_config, &self.args["cni"]);
        for (list, given) in [
            (&mut runtime.ips, &args["ips"]),
            (&mut runtime.dns.servers, &self.dns["nameservers"]),
            (&mut runtime.dns.searches, &self.dns["search"]),
            (&mut runtime.dns.options, &self.dns["options"]),
        ] {
            if list.is_empty() {
                *list = Vec::deserialize(given).unwrap_or_default();
            }
        }
        runtime
            .dns
            .searches
            .extend(self.dns["domain"].as_str().map(str::to_owned));
        if runtime.mac.is_none() {
            runtime.mac = args["mac"].as_str().map(str::to_owned);
        }
    }

    /// The name of the cluster's network. The configuration's own name may be any text if it isn't
    /// used for this.
    ///
    /// # Errors
    /// Fails if it is not a valid name.
    pub fn network(&self) -> Result<Name> {
        let name = self.network.as_ref().unwrap_or(&self.name).parse::<Name>();
        name.map_err(|error| Error::new(CONFIG, error.to_string()))
    }

    /// The agent's instance and socket.
    pub fn instance(&self) -> Result<Instance> {
        let fallback = variable("OVERLAY_DP_INSTANCE");
        let name = self.instance.clone().or(fallback);
        let instance = Instance::new(name.as_deref().unwrap_or("default"))
            .map_err(|error| Error::new(CONFIG, format!("'instance': {error}")))?
            .used_by("cni");
        Ok(match &self.socket {
            Some(socket) => instance.at(socket.clone()),
            None => instance,
        })
    }

    /// The owner of the attachments that this configuration creates.
    pub fn owner(&self) -> String {
        format!("cni:{}", self.name)
    }

    /// Additional names of the container.
    pub fn aliases(&self) -> Vec<String> {
        match &self.runtime_config.aliases {
            Aliases::Each(by_name) => by_name.get(&self.name).cloned().unwrap_or_default(),
            Aliases::All(all) => all.clone(),
        }
    }

    /// The requested addresses, from the `ips` capability or else from `CNI_ARGS`.
    pub fn ips(&self, args: &Args) -> Result<Vec<IpAddr>> {
        let parse = |text: &String| {
            let ip = text.split('/').next().unwrap_or_default().trim();
            ip.parse()
                .map_err(|_| Error::new(CONFIG, format!("'{text}' is not an IP address")))
        };
        let from_args = args.get("IP").map(|ips| ips.split(',').map(str::to_owned));
        let asked: Vec<String> = match self.runtime_config.ips.is_empty() {
            true => from_args.into_iter().flatten().collect(),
            false => self.runtime_config.ips.clone(),
        };
        asked.iter().map(parse).collect()
    }

    /// The requested MAC, from the `mac` capability or else from `CNI_ARGS`.
    pub fn mac(&self, args: &Args) -> Result<Option<MacAddr>> {
        let asked = self.runtime_config.mac.as_deref().or(args.get("MAC"));
        let parse = |mac: &str| mac.to_ascii_lowercase().parse::<MacAddr>();
        let parsed = asked.filter(|mac| !mac.is_empty()).map(parse).transpose();
        parsed.map_err(|error| Error::new(CONFIG, error.to_string()))
    }
}

/// `CNI_ARGS`: `KEY=value` pairs, separated by semicolons.
#[derive(Debug, Default)]
pub struct Args(BTreeMap<String, String>);

impl Args {
    pub fn parse(text: &str) -> Result<Args> {
        let pairs = text.split(';').filter(|pair| !pair.is_empty());
        let split = |pair: &str| {
            let (key, value) = pair.split_once('=').ok_or_else(|| {
                Error::new(ENVIRONMENT, format!("CNI_ARGS: '{pair}' is not KEY=value"))
            })?;
            Ok((key.to_owned(), value.to_owned()))
        };
        Ok(Args(pairs.map(split).collect::<Result<_>>()?))
    }

    /// An argument's value; `None` if it is empty.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)
            .map(String::as_str)
            .filter(|v| !v.is_empty())
    }
}

/// The container of a call, from the environment variables.
#[derive(Debug)]
pub struct Container {
    pub id: String,
    pub ifname: String,
    pub netns: Option<PathBuf>,
    pub args: Args,
}

impl Container {
    /// Reads all variables.
    pub fn from_env() -> Result<Container> {
        Ok(Container {
            args: Args::parse(&variable("CNI_ARGS").unwrap_or_default())?,
            ..Container::identity()?
        })
    }

    /// Reads only the variables that identify the attachment, so that an error in `CNI_ARGS`
    /// doesn't prevent a DEL.
    pub fn identity() -> Result<Container> {
        let wanted = |name: &str| {
            variable(name).ok_or_else(|| Error::new(ENVIRONMENT, format!("{name} is not set")))
        };
        let container = Container {
            id: wanted("CNI_CONTAINERID")?,
            ifname: wanted("CNI_IFNAME")?,
            netns: variable("CNI_NETNS").map(PathBuf::from),
            args: Args::default(),
        };
        container.check()?;
        Ok(container)
    }

    fn check(&self) -> Result<()> {
        let first = self.id.starts_with(|c: char| c.is_ascii_alphanumeric());
        let rest = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
        if !first || !self.id.bytes().all(rest) {
            let msg = format!("CNI_CONTAINERID: '{}' is not a container id", self.id);
            return Err(Error::new(ENVIRONMENT, msg));
        }
        let name = &self.ifname;
        let bad = |b: u8| !b.is_ascii_graphic() || b"/:%".contains(&b);
        if name.len() > 15 || name == "." || name == ".." || name.bytes().any(bad) {
            let msg = format!("CNI_IFNAME: '{name}' can't be an interface's name");
            return Err(Error::new(ENVIRONMENT, msg));
        }
        Ok(())
    }

    /// The container's name on the network: that of its pod or allocation, or else a prefix of its
    /// id.
    pub fn name(&self) -> String {
        let pod = self.args.get("K8S_POD_NAME");
        let name = match (pod, self.args.get("K8S_POD_NAMESPACE")) {
            (Some(pod), Some(namespace)) => format!("{pod}.{namespace}"),
            (Some(pod), None) => pod.to_owned(),
            (None, _) => String::new(),
        };
        match (check_name(&name), self.allocation()) {
            (Ok(()), _) => name,
            (Err(_), Some(allocation)) => allocation.name.into(),
            (Err(_), None) => self.id.chars().take(SHORT_ID).collect(),
        }
    }

    /// The container's Nomad allocation, if it is one.
    pub fn allocation(&self) -> Option<Allocation> {
        Allocation::of(&self.args, &self.id)
    }

    /// The container's Kubernetes pod, if the runtime names one.
    pub fn pod(&self) -> Option<Pod> {
        let arg = |key| self.args.get(key).map(str::to_owned);
        Some(Pod {
            namespace: arg("K8S_POD_NAMESPACE")?,
            name: arg("K8S_POD_NAME")?,
            uid: arg("K8S_POD_UID"),
        })
    }

    /// Whether podman runs it. No other runtime names a pod, but no namespace.
    pub fn is_podmans(&self) -> bool {
        self.args.get("K8S_POD_NAME").is_some()
            && self.pod().is_none()
            && self.allocation().is_none()
    }

    /// Identifies the attachment in requests to the agent.
    pub fn reference(&self, config: &Config) -> AttachmentRef {
        AttachmentRef {
            attachment: Attachment {
                owner: config.owner(),
                id: self.id.clone(),
            },
            ifname: Some(self.ifname.clone()),
        }
    }
}

/// The attachments that GC must keep.
pub fn valid(config: &Config) -> Result<HashSet<Valid>> {
    let list = config.valid.clone();
    let list = list.ok_or_else(|| Error::new(CONFIG, "GC without cni.dev/valid-attachments"))?;
    Ok(list.into_iter().collect())
}

/// Deserialises an object. Otherwise the items of a list would be taken for its fields, in their
/// order. An empty list is fine: some programs write empty objects like that.
fn object<'de, D, T>(value: D) -> std::result::Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    struct Object<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de> + Default> Visitor<'de> for Object<T> {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, fields: A) -> std::result::Result<T, A::Error> {
            T::deserialize(MapAccessDeserializer::new(fields))
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> std::result::Result<T, A::Error> {
            match items.next_element::<IgnoredAny>()? {
                None => Ok(T::default()),
                Some(_) => Err(de::Error::invalid_type(Unexpected::Seq, &self)),
            }
        }
    }

    value.deserialize_any(Object(PhantomData))
}

/// Deserialises the configuration. An error names the invalid field.
fn read<'de, T: Deserialize<'de>>(input: &'de Value) -> Result<T> {
    serde_path_to_error::deserialize(input)
        .map_err(|error| Error::new(DECODE, "the network configuration is invalid").details(error))
}

/// Renames fields to their spelling in [`FIELDS`], and removes those that are `null`, which is how
/// Go writes empty lists.
fn spell(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, mut value) in std::mem::take(fields) {
                let known = FIELDS.iter().find(|it| it.eq_ignore_ascii_case(&name));
                let name = known.map_or(name, |known| (*known).to_owned());
                if !FOREIGN.contains(&name.as_str()) {
                    spell(&mut value);
                }
                match value {
                    // An empty list has another meaning than none.
                    Value::Null if name == VALID_ATTACHMENTS => value = json!([]),
                    Value::Null => continue,
                    _ => {}
                }
                fields.insert(name, value);
            }
        }
        Value::Array(values) => values.iter_mut().for_each(spell),
        _ => {}
    }
}
