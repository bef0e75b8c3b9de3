//! Finds other firewalls on this host that drop Sandkeeper's packets. A packet must pass every table, so an accept in the
//! agent's own table does not override them.
//!
//! The rules are not evaluated in full. A chain counts as blocking if it drops by default, and leads to no rule that may
//! accept the traffic.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::{fs, io};

use ipnet::Ipv4Net;
use sandkeeper_system::programs;

use super::plan::is_uplink;

/// The name under which the filter table of iptables-legacy is kept.
const LEGACY: &str = "iptables-legacy";

/// The IPv4 packet filters of this host, except those of agents.
#[derive(Debug)]
pub struct Firewall(Vec<Table>);

/// A firewall that drops some traffic.
#[derive(Debug)]
#[non_exhaustive]
pub struct Blockage {
    /// The firewall's name.
    pub by: String,
    /// The shell command that allows the traffic.
    pub command: String,
}

#[derive(Debug)]
struct Table {
    /// The family and the name.
    name: String,
    chains: BTreeMap<String, Vec<Rule>>,
}

/// The words of a line of a chain, in the syntax of nft.
#[derive(Debug)]
struct Rule(Vec<String>);

/// A chain that blocks.
struct Chain {
    /// With its family and table.
    name: String,
    /// The index of the rule that drops all remaining packets. Ours go before it, or else last, so that the operator's
    /// specific rules still apply.
    final_drop: Option<usize>,
}

/// The program that manages a table.
enum Manager {
    Firewalld,
    Ufw,
    Iptables(&'static str),
    Nft,
}

impl Firewall {
    /// Reads the rules of the calling thread's network, which needs root. Blocks.
    pub fn read() -> io::Result<Self> {
        let mut tables = Vec::new();
        // NAT tables can be huge, so only those that filter are listed in full.
        for table in parse_nft(&output("nft", &["list chains"])?) {
            let filters =
                |rule: &Rule| rule.is("type", "filter") && (rule.has("input") || rule.has("forward"));
            let is_ipv4 = table.name.starts_with("ip ") || table.name.starts_with("inet ");
            if is_ipv4 && !table.name.contains(" sandkeeper") && table.chains.values().flatten().any(filters)
            {
                let list = format!("list table {}", table.name);
                tables.extend(parse_nft(&output("nft", &["--stateless", "--terse", &list])?));
            }
        }
        // Listing a legacy table would create it.
        let legacy = fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
        if legacy.contains("filter") && programs::find(LEGACY).is_some() {
            tables.push(parse_legacy(&output(LEGACY, &["--wait", "2", "-S"])?));
        }
        Ok(Self(tables))
    }

    /// The firewalls that drop the packets of sandboxes in `subnet`, or the responses.
    pub fn blocking_egress(&self, subnet: Ipv4Net) -> Vec<Blockage> {
        // The name of every agent's uplink begins with `sk`. nft writes the wildcard as `*`, and iptables as `+`.
        let is_ours = |rule: &Rule, interface: &str, address: &str| {
            rule.after(interface).any(|name| ["sk*", "sk+"].contains(&name) || is_uplink(name))
                || rule
                    .after(address)
                    .flat_map(str::parse::<Ipv4Net>)
                    .any(|network| network.contains(&subnet))
        };
        let is_response = |rule: &Rule| {
            (rule.has("established") || rule.has("conntrack")) && !rule.has("oifname") && !rule.has("iifname")
        };
        // Packets must pass in both directions.
        let allows = |rules: &[&Rule]| {
            rules.iter().any(|rule| is_ours(rule, "iifname", "saddr"))
                && rules.iter().any(|rule| is_ours(rule, "oifname", "daddr") || is_response(rule))
        };
        self.blockages("forward", allows, |manager, Chain { name, final_drop }| match manager {
            Manager::Firewalld => firewalld("--zone=trusted --add-interface=sk+"),
            Manager::Ufw => "ufw route allow in on sk+".to_owned(),
            Manager::Iptables(program) => {
                let add = match final_drop {
                    Some(index) => format!("{program} -I FORWARD {}", index + 1),
                    None => format!("{program} -A FORWARD"),
                };
                format!("{add} -i sk+ -j ACCEPT && {add} -o sk+ -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")
            }
            Manager::Nft => {
                let add = match final_drop {
                    Some(index) => format!("insert rule {name} index {index}"),
                    None => format!("add rule {name}"),
                };
                format!("nft '{add} iifname \"sk*\" accept; {add} oifname \"sk*\" ct state established,related accept'")
            }
        })
    }

    /// The firewalls that drop all connections from other machines to a TCP port.
    pub fn blocking_port(&self, port: u16) -> Vec<Blockage> {
        let covers = |word: &str| {
            let (first, last) = word.split_once(['-', ':']).unwrap_or((word, word));
            let range = first.parse::<u16>().ok().zip(last.parse::<u16>().ok());
            word.starts_with('@') || range.is_some_and(|(first, last)| (first..=last).contains(&port))
        };
        let allows = |rule: &&Rule| {
            if rule.has("dport") {
                !rule.has("udp") && rule.after("dport").any(covers)
            } else {
                let is_remote = |name: &str| name != "lo" && !name.starts_with("sk");
                rule.has("saddr") || rule.after("iifname").take(1).any(is_remote)
            }
        };
        self.blockages(
            "input",
            |rules| rules.iter().any(allows),
            |manager, chain| match manager {
                Manager::Firewalld => firewalld(&format!("--add-port={port}/tcp")),
                Manager::Ufw => format!("ufw allow {port}/tcp"),
                Manager::Iptables(program) => format!("{program} -I INPUT -p tcp --dport {port} -j ACCEPT"),
                Manager::Nft => format!("nft insert rule {} tcp dport {port} accept", chain.name),
            },
        )
    }

    /// Finds the chains on `hook` that drop by default. `allows` judges a chain's accepting rules, and `command` gives
    /// the remedy.
    fn blockages(
        &self,
        hook: &str,
        allows: impl Fn(&[&Rule]) -> bool,
        command: impl Fn(Manager, &Chain) -> String,
    ) -> Vec<Blockage> {
        let mut found = Vec::new();
        for table in &self.0 {
            for (name, rules) in &table.chains {
                let Some(head) = rules.iter().find(|rule| rule.is("hook", hook)) else { continue };
                let drops = match rules.iter().find_map(Rule::verdict_for_all) {
                    Some(verdict) => verdict != "accept",
                    None => head.is("policy", "drop"),
                };
                let accepting = table.accepting(name);
                // firewalld's default zone is `trusted`.
                let trusts_all = accepting.iter().any(|rule| rule.0.len() == 2 && rule.target().is_some());
                if drops && !trusts_all && !allows(&accepting) {
                    let mut own = rules.iter().skip_while(|rule| !rule.is("hook", hook)).skip(1);
                    let final_drop = own.position(|rule| table.drops_all(rule));
                    let (by, manager) = table.manager();
                    let chain = Chain { name: format!("{} {name}", table.name), final_drop };
                    found.push(Blockage { by, command: command(manager, &chain) });
                }
            }
        }
        found
    }
}

/// A reload would discard the runtime rules of other programs.
fn firewalld(change: &str) -> String {
    format!("firewall-cmd --permanent {change} && firewall-cmd {change}")
}

impl Table {
    /// The rules that accept packets in `chain`, and in the chains that it leads to.
    fn accepting<'a>(&'a self, chain: &'a str) -> Vec<&'a Rule> {
        let mut chains = vec![chain];
        let mut next = 0;
        let mut found = Vec::new();
        while let Some(&name) = chains.get(next) {
            next += 1;
            for rule in self.chains.get(name).into_iter().flatten() {
                match rule.target() {
                    Some(target) if target.ends_with("_trusted") => found.push(rule),
                    Some(target) if !chains.contains(&target) => chains.push(target),
                    _ if rule.has("accept") => found.push(rule),
                    _ => {}
                }
            }
        }
        found
    }

    /// Whether no packet gets past a rule without a verdict. The kernel rejects cycles of chains.
    fn drops_all(&self, rule: &Rule) -> bool {
        match rule.0.as_slice() {
            [action, ..] if action == "goto" => true,
            [action, chain, ..] if action == "jump" => {
                self.chains.get(chain).into_iter().flatten().any(|rule| self.drops_all(rule))
            }
            _ => rule.verdict_for_all().is_some_and(|verdict| verdict != "accept"),
        }
    }

    fn manager(&self) -> (String, Manager) {
        let program = match self.name.as_str() {
            "inet firewalld" => return ("firewalld".to_owned(), Manager::Firewalld),
            LEGACY => LEGACY,
            "ip filter" if self.chains.contains_key("FORWARD") || self.chains.contains_key("INPUT") => {
                "iptables"
            }
            name => return (format!("the nftables table `{name}`"), Manager::Nft),
        };
        // A disabled ufw leaves some chains behind, but not this one.
        if self.chains.contains_key("ufw-user-forward") {
            return ("ufw".to_owned(), Manager::Ufw);
        }
        let docker = if self.chains.contains_key("DOCKER-USER") { " (with Docker's rules)" } else { "" };
        (format!("{program}{docker}"), Manager::Iptables(program))
    }
}

impl Rule {
    fn new(line: &str) -> Self {
        // A log's prefix is free text.
        let prefixed = line.split_once("log prefix \"");
        let bare =
            prefixed.and_then(|(before, rest)| Some(format!("{before}log {}", rest.split_once('"')?.1)));
        let words = bare.as_deref().unwrap_or(line).split([' ', '\t', ',', ';', '"', '{', '}']);
        Self(words.filter(|word| !["", "counter"].contains(word)).map(str::to_owned).collect())
    }

    fn has(&self, word: &str) -> bool {
        self.0.iter().any(|own| own == word)
    }

    fn after(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str).skip_while(move |word| *word != key).skip(1)
    }

    fn is(&self, key: &str, value: &str) -> bool {
        self.after(key).next() == Some(value)
    }

    fn target(&self) -> Option<&str> {
        self.after("jump").chain(self.after("goto")).next()
    }

    /// The verdict of a rule without conditions.
    fn verdict_for_all(&self) -> Option<&str> {
        let verdict = match self.0.as_slice() {
            [first, .., last] if first == "log" => last,
            words => words.first()?,
        };
        Some(verdict.as_str()).filter(|word| ["accept", "drop", "reject"].contains(word))
    }
}

fn parse_nft(listing: &str) -> Vec<Table> {
    let mut tables = Vec::<Table>::new();
    let mut chain = None;
    for line in listing.lines() {
        let rule = Rule::new(line);
        match rule.0.as_slice() {
            [kind, family, name, ..] if kind == "table" => {
                tables.push(Table { name: format!("{family} {name}"), chains: BTreeMap::new() });
            }
            [kind, name, ..] if kind == "chain" => chain = Some(name.clone()),
            [] => chain = None,
            _ => {}
        }
        if let Some((table, chain)) = tables.last_mut().zip(chain.clone()) {
            table.chains.entry(chain).or_default().push(rule);
        }
    }
    tables
}

/// Translates the output of `iptables -S`.
fn parse_legacy(listing: &str) -> Table {
    const WORDS: [(&str, &str); 12] = [
        ("-j ACCEPT", "accept"),
        ("-j DROP", "drop"),
        ("-j REJECT", "reject"),
        ("ESTABLISHED", "established"),
        ("--dports ", "dport "),
        ("--dport ", "dport "),
        ("-j ", "jump "),
        ("-g ", "goto "),
        ("-i ", "iifname "),
        ("-o ", "oifname "),
        ("-s ", "saddr "),
        ("-d ", "daddr "),
    ];
    let mut chains = BTreeMap::<_, Vec<_>>::new();
    for line in listing.lines() {
        let mut parts = line.splitn(3, ' ');
        let [kind, chain, rest] = [(); 3].map(|()| parts.next().unwrap_or_default());
        let rule = if kind == "-P" {
            format!("hook {chain} policy {rest}").to_lowercase()
        } else {
            WORDS.into_iter().fold(rest.to_owned(), |rule, (from, to)| rule.replace(from, to))
        };
        chains.entry(chain.to_owned()).or_default().push(Rule::new(&rule));
    }
    Table { name: LEGACY.to_owned(), chains }
}

pub(super) fn output(program: &str, args: &[&str]) -> io::Result<String> {
    let path =
        programs::find(program).ok_or_else(|| io::Error::other(format!("{program} is not installed")))?;
    let output = Command::new(path).args(args).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
