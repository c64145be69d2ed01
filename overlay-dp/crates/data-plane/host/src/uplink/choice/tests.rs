use super::*;
use crate::default_uplink::tests::links;

/// Parses `eth0 192.0.2.1 fd00::1!, wg0=none 10.8.0.1`. An address ends with `!` if it is unusable,
/// `?` if it is dynamic, and `~` if it is temporary.
fn interfaces(text: &str) -> Vec<Interface> {
    let interface = |(index, line): (u32, &str)| {
        let mut words = line.split_whitespace();
        let link = links(words.next().unwrap()).remove(0);
        let index = if link.name == "lo" { 1 } else { index };
        let address = |word: &str| Address {
            ip: word.trim_end_matches(['!', '?', '~']).parse().unwrap(),
            ifindex: index,
            usable: !word.ends_with('!'),
            lifetime: match word.chars().last() {
                Some('?') => Lifetime::Dynamic,
                Some('~') => Lifetime::Temporary,
                _ => Lifetime::Static,
            },
        };
        Interface {
            addresses: words.map(address).collect(),
            link: LinkInfo { index, ..link },
        }
    };
    (2..).zip(text.split(',')).map(interface).collect()
}

/// Parses `iface=eth0 advertise=IP family=4 was=eth0/IP vpn=wg0/IP public=IP`.
fn spec(text: &str) -> UplinkSpec {
    let mut spec = UplinkSpec::default();
    for (key, value) in text.split_whitespace().filter_map(|it| it.split_once('=')) {
        match key {
            "iface" => spec.iface = Some(value.to_owned()),
            "advertise" => spec.advertise = value.parse().ok(),
            "family" if value == "4" => spec.family = Some(Family::V4),
            "family" => spec.family = Some(Family::V6),
            "public" => spec.previous.as_mut().unwrap().public = value.parse().ok(),
            _ => {
                let (name, addr) = value.split_once('/').unwrap();
                spec.previous = Some(PreviousUplink {
                    holder: name.to_owned(),
                    addr: addr.parse().unwrap(),
                    public: None,
                    is_vpn: key == "vpn",
                });
            }
        }
    }
    spec
}

/// Checks lines of `spec | interfaces | the outcome's beginning`.
fn check_all(table: &str) {
    for line in table.lines().filter(|line| !line.trim().is_empty()) {
        let row: Vec<&str> = line.split('|').map(str::trim).collect();
        let all = interfaces(row[1]);
        let outcome = match choose(&spec(row[0]), &all) {
            Ok(Some(it)) => match it.public {
                Some(public) => format!("{public} for {} on {}", it.addr, it.holder.name),
                None => format!("{} on {}", it.addr, it.holder.name),
            },
            Ok(None) => "undecided".to_owned(),
            Err(error) => error.to_string(),
        };
        assert!(outcome.starts_with(row[2]), "{line}: {outcome}");
    }
}

#[test]
fn a_stable_address_of_the_clusters_family_is_chosen() {
    check_all(
        "iface=e | e 2001:db8::1 192.0.2.1 192.0.2.2 | 192.0.2.1 on e
         iface=e family=6 | e 192.0.2.1 2001:db8::1 | 2001:db8::1 on e
         iface=e | e 2001:db8::9! fd00::1 2001:db8::1 | fd00::1 on e
         iface=e | e 2001:db8::7~ 2001:db8::1? | 2001:db8::1 on e
         iface=e | e 2001:db8::1? fd00::1 | fd00::1 on e
         iface=e | e 2001:db8::7~ 2001:db8::1! | interface e has no address
         iface=e family=4 | e 2001:db8::1 | interface e has no IPv4 address
         iface=e | e! | interface e has neither
         iface=x | e 192.0.2.1 | no interface 'x'
         was=e/192.0.2.2 | e 192.0.2.1 192.0.2.2 | 192.0.2.2 on e
         was=e/192.0.2.2 | e 192.0.2.1 | 192.0.2.1 on e
         was=e/2001:db8::7 | e 2001:db8::7~ 2001:db8::1? | 2001:db8::1 on e
         was=e/2001:db8::1 family=4 | e 2001:db8::1 192.0.2.1 | 192.0.2.1 on e",
    );
}

#[test]
fn an_advertised_address_is_taken_as_it_is() {
    check_all(
        "iface=e advertise=10.0.0.2 | e 10.0.0.1 10.0.0.2 | 10.0.0.2 on e
         advertise=2001:db8::7 family=4 | e 10.0.0.1 2001:db8::7~ | 2001:db8::7 on e
         iface=e advertise=fd00::9 | e fd00::9! | fd00::9 on interface e can't be used
         iface=e advertise=fe80::1 | e fd00::1 | fe80::1 is valid on its own link only
         iface=e advertise=192.0.2.2 | e 10.0.0.1, f 192.0.2.2 | 192.0.2.2 is not an address of interface e: e has 10.0.0.1
         iface=e advertise=192.0.2.2 | e 10.0.0.1, d=dummy 192.0.2.2 | 192.0.2.2 on d
         iface=lo | lo 192.0.2.2 | 192.0.2.2 on lo",
    );
}

#[test]
fn the_address_is_followed_to_other_interfaces() {
    check_all(
        "was=e/10.0.0.1 | e, br0=bridge 10.0.0.1 | 10.0.0.1 on br0
         was=e/10.0.0.1 iface=e | e 10.0.1.1, f 10.0.0.1 | 10.0.0.1 on f
         was=e/10.0.0.1 iface=e advertise=10.0.0.1 | e, f 10.0.0.1 | 10.0.0.1 on f
         was=f/10.0.0.1 | e 10.0.0.1, f 10.0.0.1 | 10.0.0.1 on f
         was=br0/10.0.0.1 iface=e | e, br0=bridge 10.0.0.2 | 10.0.0.2 on br0
         was=e/10.0.0.1 | e, docker0=bridge 10.0.0.1 | interface e has no address
         was=e/10.0.0.1 | f 10.0.0.2 | undecided",
    );
}

#[test]
fn an_address_on_a_vpn_never_leaves_it() {
    let gone = "this host's address was on the VPN wg0";
    check_all(&format!(
        "vpn=wg0/10.8.0.1 | e 10.0.0.1 | {gone}
         vpn=wg0/10.8.0.1 | e 10.8.0.1 | {gone}
         vpn=wg0/10.8.0.1 iface=wg0 | wg0=dummy 10.8.0.1 | {gone}
         vpn=wg0/192.0.2.1 advertise=192.0.2.1 | e 192.0.2.1 | {gone}
         vpn=wg0/192.0.2.1 advertise=192.0.2.1 | e 10.0.0.1 | {gone}
         vpn=wg0/10.8.0.1 | wg0=none, e 10.8.0.1 | interface wg0 has no address
         vpn=wg0/10.8.0.1 | wg0=none 10.8.0.2 | 10.8.0.2 on wg0
         vpn=tun0/10.8.0.1 | tun1=none 10.8.0.1 | 10.8.0.1 on tun1"
    ));
}

#[test]
fn only_a_public_address_that_was_never_here_is_translated() {
    check_all(
        "iface=e advertise=192.0.2.1 | e fd00::1 10.0.0.1 | 192.0.2.1 for 10.0.0.1 on e
         iface=e advertise=192.0.2.1 | e fd00::1 | interface e has no IPv4 address
         advertise=192.0.2.1 | e 10.0.0.1 | undecided
         advertise=10.0.0.2 | e 10.0.0.1 | 10.0.0.2 is not an address of this host
         advertise=100.64.0.1 | e 10.0.0.1 | 100.64.0.1 is not an address of this host
         advertise=192.0.2.1 was=e/192.0.2.1 | e 10.0.0.1 | 192.0.2.1 was an address of this host
         advertise=192.0.2.1 was=e/10.0.0.1 public=192.0.2.1 | e 10.0.0.1 192.0.2.1 | 192.0.2.1 on e
         advertise=192.0.2.1 was=e/10.0.0.1 public=192.0.2.1 | e 10.0.0.1, lo 192.0.2.1 | 192.0.2.1 for 10.0.0.1 on e",
    );
}
