//! `cluster nat-traversal`.

use anyhow::Result;
use clap::Subcommand;
use overlay_api::Instance;
use overlay_api::client::post;
use overlay_api::nat_traversal::{
    ListenRequest, NatTraversalInfo, NatTraversalRequest, RelayContact, RelayListener,
};

use super::print;

/// `cluster nat-traversal`
#[derive(Debug, Subcommand)]
pub enum NatTraversalCommand {
    /// Let hosts behind NAT join, with the managers as relays, or change the settings
    #[command(after_help = "Run this on a manager. Hosts behind NAT must reach a \
    manager's UDP ports 2377 and 4501, or its TCP port 443. Options that are left out stay as they are.

Examples:
  overlay-dp cluster nat-traversal on
  overlay-dp cluster nat-traversal on --relay hub.example.org      # the managers' own addresses are private
  overlay-dp cluster nat-traversal on --tls-port 8443              # a web server has 443")]
    On {
        /// Public address or DNS name of a manager, besides those that 'host ls' shows; repeatable,
        /// and replaces the earlier ones
        #[arg(long = "relay", value_name = "ADDRESS", value_delimiter = ',')]
        relays: Vec<String>,
        /// Remove all addresses that --relay has given
        #[arg(long, conflicts_with = "relays")]
        no_relay_addresses: bool,
        /// The relays' UDP port [at first: 4501]
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
        port: Option<u16>,
        /// The relays' TCP port, for hosts without UDP; 0 for none [at first: 443]
        #[arg(long, value_name = "PORT")]
        tls_port: Option<u16>,
    },
    /// Change the TCP port on which this host relays, or give it up
    #[command(
        after_help = "Only hosts whose UDP is blocked need this port. They still call the cluster's --tls-port, so another \
    one needs a proxy there that passes on TLS for the server name managers.overlay-dp. The choice is stored, also \
    before this host is a relay.

Examples:
  overlay-dp cluster nat-traversal listen 0        # leave 443 to a web server
  overlay-dp cluster nat-traversal listen 4443     # behind nginx or Traefik on 443"
    )]
    Listen {
        /// The port, or 0 for none
        port: u16,
    },
    /// Close the ports for hosts behind NAT, once there are none
    #[command(after_help = "Example:
  overlay-dp cluster nat-traversal off")]
    Off,
}

pub(super) async fn run(
    instance: &Instance,
    json: bool,
    command: NatTraversalCommand,
) -> Result<()> {
    let ask = match command {
        NatTraversalCommand::Listen { port } => {
            let (path, request) = ("/v1/cluster/nat-traversal/listen", ListenRequest { port });
            return show(json, post(instance, path, &request).await?);
        }
        NatTraversalCommand::Off => NatTraversalRequest::default(),
        NatTraversalCommand::On {
            relays,
            no_relay_addresses,
            port,
            tls_port,
        } => NatTraversalRequest {
            on: true,
            port,
            tls_port,
            relays: (no_relay_addresses || !relays.is_empty()).then_some(relays),
        },
    };
    let path = "/v1/cluster/nat-traversal";
    show(json, post(instance, path, &ask).await?)
}

fn show(json: bool, info: Option<NatTraversalInfo>) -> Result<()> {
    print(json, &info, || {
        info.as_ref()
            .map_or("NAT traversal is off.".to_owned(), render)
    })
}

/// The settings, and this host's part.
pub(super) fn render(info: &NatTraversalInfo) -> String {
    let settings = &info.settings;
    let mut text = format!(
        "NAT traversal is on. Managers relay on {}/udp",
        settings.port
    );
    text.extend(settings.tls_port.map(|port| format!(" and {port}/tcp")));
    if !settings.relays.is_empty() {
        text += &format!(", also at {}", settings.relays.join(", "));
    }
    text.push('.');
    if info.behind_nat {
        text += " This host is behind NAT.";
    }
    text.extend(info.listener.map(listener));
    text.extend(info.contacts.iter().map(contact));
    text.extend(info.problems.iter().map(|it| format!("\nPROBLEM    {it}")));
    text
}

fn listener(RelayListener { port, left_port }: RelayListener) -> String {
    let state = match (port, left_port) {
        (Some(port), _) => format!("has taken {port}/tcp"),
        (None, Some(port)) => {
            format!("leaves {port}/tcp to another program, and relays only by UDP")
        }
        (None, None) => "relays only by UDP".to_owned(),
    };
    format!(
        "\nThis host {state}. To change that: overlay-dp cluster nat-traversal listen PORT (0 for none)"
    )
}

fn contact(contact: &RelayContact) -> String {
    let name = contact.host_name.as_ref();
    let name = name.map_or_else(String::new, |name| format!(" ({name})"));
    let state = match &contact.transport {
        Some(transport) => format!("reached by {}", transport.to_uppercase()),
        None => "no answer".to_owned(),
    };
    format!("\nrelay      {}{name}: {state}", contact.address)
}
