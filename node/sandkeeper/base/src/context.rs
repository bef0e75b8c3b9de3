//! Global options, and the context that commands build from them.

use std::sync::{Once, OnceLock};
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};
use sandkeeper_client::{Client, ClientBuilder, Code, DEFAULT_DEADLINE, JwtLogin, v1};
use sandkeeper_system::unix_time;
use tokio::task::JoinSet;

use crate::contexts::{Contexts, Saved};
use crate::credentials::Credentials;
use crate::error::CliError;
use crate::output::{Format, Output, note, warning};
use crate::renewal::Renewal;
use crate::token_file::TokenFile;
use crate::{human, parse};

/// The default API address of a local control node.
const DEFAULT_SERVER: &str = "127.0.0.1:7600";
/// A command fails after this time if no control node accepts a connection.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);

/// Options that every command accepts.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub struct Globals {
    /// Control node addresses, comma-separated; any subset of the cluster works [default: 127.0.0.1:7600]
    #[arg(
        long,
        global = true,
        env = "SANDKEEPER_SERVERS",
        value_delimiter = ',',
        value_name = "HOST:PORT",
        hide_env_values = true
    )]
    pub servers: Vec<String>,
    /// Use the servers and credentials that `login` has saved under this name [default: the current context, unless
    /// servers are set]
    #[arg(
        long = "context",
        global = true,
        env = "SANDKEEPER_CONTEXT",
        value_name = "NAME",
        hide_env_values = true
    )]
    pub context_name: Option<String>,
    /// Whether `context_name` comes from the command line, not from the environment.
    #[arg(skip)]
    pub context_is_flag: bool,
    /// The gateway of the context in use.
    #[arg(skip)]
    pub saved_gateway: Option<String>,
    /// How to choose a control node: balanced (spread commands and transfers over all healthy members, and leave a slow
    /// one), or listed (the first of --servers that works) [default: balanced]
    #[arg(
        long,
        global = true,
        env = "SANDKEEPER_SERVER_ORDER",
        value_enum,
        value_name = "ORDER",
        hide_possible_values = true,
        hide_env_values = true
    )]
    pub server_order: Option<ServerOrder>,
    /// Namespace of the named sandboxes and volumes [default: the namespace of your credentials, or default]
    #[arg(short, long, global = true, env = "SANDKEEPER_NAMESPACE", hide_env_values = true)]
    pub namespace: Option<String>,
    /// Whether `namespace` comes from the command line, not from the environment.
    #[arg(skip)]
    pub namespace_is_flag: bool,
    /// Output format: table, json, yaml, or csv for `usage`. JSON and YAML have the API's fields in canonical protobuf form
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    pub output: Format,
    /// Read consistency: linearizable, or local (the queried node's state, which may be stale)
    #[arg(long, global = true, value_enum, default_value_t, hide_possible_values = true)]
    pub consistency: Consistency,
    /// Timeout for the whole command, including retries [default: 10s; longer for commands that wait]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse::duration)]
    pub deadline: Option<Duration>,
    #[command(flatten)]
    pub credentials: Credentials,
}

/// How calls choose their control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ServerOrder {
    /// By the health, role and load of all members.
    Balanced,
    /// In the order of `--servers`.
    Listed,
}

/// Read consistency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    /// The read reflects every write acknowledged before it began.
    #[default]
    Linearizable,
    /// The read returns the queried node's state, which may be stale.
    Local,
}

/// The client, output format and options of a command that talks to a cluster.
pub struct Context {
    /// The client, with the deadline from `--deadline` or the default.
    pub client: Client,
    /// Prints results.
    pub output: Output,
    globals: Globals,
    /// The namespace that the credentials are limited to. See [`Self::identify`].
    own_namespace: OnceLock<String>,
    /// The task that reloads the token file, or renews the login of a context.
    reloading: OnceLock<JoinSet<()>>,
    /// Renews the login from `--jwt-file`.
    _jwt_login: Option<JwtLogin>,
}

impl Context {
    /// A context that uses its credentials as they are. Must be called inside a tokio runtime.
    pub fn new(globals: Globals) -> Result<Self, CliError> {
        Ok(Self::with_client(&globals.authenticated_builder()?.build()?, globals))
    }

    /// Like [`Self::new`], but signs in with a JWT file, and keeps a login valid.
    pub async fn connect(mut globals: Globals) -> Result<Self, CliError> {
        if let Some(file) = globals.credentials.jwt_file.clone() {
            let builder = globals.authenticated_builder()?;
            let login = Box::pin(JwtLogin::start(builder, file, globals.namespace.as_deref())).await?;
            globals.credentials.set_token(login.token().to_owned());
            let context = Self::with_client(login.client(), globals);
            return Ok(Self { _jwt_login: Some(login), ..context });
        }
        let mut context = Self::new(globals)?;
        if let Some(mut renewal) = context.renewal()? {
            renewal.before_command().await;
            context.globals.credentials.set_token(renewal.token.clone());
            context.globals.credentials.login = Some(renewal.login.clone());
            context.reloading.get_or_init(|| JoinSet::from_iter([renewal.run()]));
        }
        Ok(context)
    }

    fn with_client(client: &Client, globals: Globals) -> Self {
        let context = Self {
            client: client.with_interface("cli", None),
            output: Output::new(globals.output),
            globals,
            own_namespace: OnceLock::new(),
            reloading: OnceLock::new(),
            _jwt_login: None,
        };
        context.warn_of_plain_token(context.client.servers());
        context
    }

    /// None: the credentials are not the login of a context.
    fn renewal(&self) -> Result<Option<Renewal>, CliError> {
        let Globals { context_name, credentials, .. } = &self.globals;
        let Some((name, login)) = context_name.clone().zip(credentials.login.clone()) else {
            return Ok(None);
        };
        let token = credentials.clone().load_token()?.unwrap_or_default();
        Ok(Some(Renewal { name, client: self.client.clone(), token, login }))
    }

    /// The secret of the token in use, for another program. A login is renewed first, so that it has its whole lifetime.
    pub async fn lasting_token(&self) -> Result<Option<String>, CliError> {
        let Some(mut renewal) = self.renewal()? else { return self.globals.credentials.clone().load_token() };
        renewal.renew().await;
        Ok(Some(renewal.token))
    }

    /// Asks the cluster whether the credentials are limited to a namespace, which then is the default one. Without
    /// credentials, this makes no call. From now on, the client follows rotations in its token file.
    pub async fn identify(&self) -> Result<(), CliError> {
        if !self.globals.credentials.authenticates() {
            return Ok(());
        }
        match self.client.who_am_i().await {
            Ok(me) => {
                self.start_token_reload(&me);
                warn_of_expiry(&me);
                if !me.namespace.is_empty() {
                    _ = self.own_namespace.set(me.namespace);
                }
            }
            // A node of an earlier release ignores credentials.
            Err(error) if error.code() == Some(Code::Unimplemented) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn start_token_reload(&self, me: &v1::WhoAmIResponse) {
        let path = self.globals.credentials.token_file.as_deref();
        let Some(mut file) = TokenFile::new(path, &self.client, me) else { return };
        let reload = async move {
            loop {
                file.rotated().await;
            }
        };
        self.reloading.get_or_init(|| JoinSet::from_iter([reload]));
    }

    /// Whether [`Self::identify`] found that the credentials are limited to a namespace. Such a caller cannot read
    /// agents or members.
    pub fn is_confined(&self) -> bool {
        self.own_namespace.get().is_some()
    }

    /// Warns, once, if calls to one of these addresses send the token over the network in plain text.
    pub fn warn_of_plain_token<'a>(&self, mut addresses: impl Iterator<Item = &'a str>) {
        static WARNED: Once = Once::new();
        if let Some(address) = addresses.find(|address| self.globals.credentials.exposes_token(address)) {
            WARNED.call_once(|| {
                note(format!(
                    "warning: the token is sent to {address} without TLS, so others on the network can read it; set \
                     --ca-file or SANDKEEPER_CA_FILE"
                ));
            });
        }
    }

    /// The global options.
    pub fn globals(&self) -> &Globals {
        &self.globals
    }

    /// A client for a slow operation. `deadline` applies unless the user set `--deadline`.
    pub fn client_with_deadline(&self, deadline: Duration) -> Client {
        self.client.with_deadline(self.globals.deadline.unwrap_or(deadline))
    }

    /// The value of `--deadline`, if set.
    pub fn chosen_deadline(&self) -> Option<Duration> {
        self.globals.deadline
    }

    /// A client with the default deadline, regardless of `--deadline`.
    pub fn default_client(&self) -> Client {
        self.client.with_deadline(DEFAULT_DEADLINE)
    }

    /// The namespace of named sandboxes: `--namespace`, or that of the credentials, or `default`.
    pub fn namespace(&self) -> String {
        self.chosen_namespace()
            .or_else(|| self.own_namespace.get().cloned())
            .unwrap_or_else(|| "default".to_owned())
    }

    /// The value of `--namespace`, if set. An empty value counts as unset: the API reads it as all namespaces, and a
    /// script with an unset variable must not reach them all.
    pub fn chosen_namespace(&self) -> Option<String> {
        self.globals.namespace.clone().filter(|namespace| !namespace.is_empty())
    }

    /// The arguments that name a sandbox of this namespace in a suggested command, such as `web -n prod`.
    pub fn naming(&self, name: &str) -> String {
        self.chosen_namespace().map_or_else(|| name.to_owned(), |namespace| format!("{name} -n {namespace}"))
    }

    /// The read options from `--consistency`.
    pub fn read(&self) -> v1::ReadOptions {
        self.globals.read()
    }

    /// A client for other addresses, with the same deadline and credentials.
    pub fn client_of(&self, servers: Vec<String>) -> Result<Client, CliError> {
        Ok(self.client.to_builder().servers(servers).balance(false).build()?)
    }
}

/// Warns, once, if the caller's token expires soon.
pub fn warn_of_expiry(me: &v1::WhoAmIResponse) {
    static WARNED: Once = Once::new();
    if me.expires_soon {
        let when = human::until(me.expire_time, unix_time::now_nanos());
        WARNED.call_once(|| {
            warning(&format!(
                "token {0} expires {when}; an admin can extend it with `sandkeeper token rotate {0} --ttl DURATION`",
                me.name
            ));
        });
    }
}

impl Globals {
    /// Applies the rules that depend on whether a value comes from a flag or from the environment.
    pub fn note_sources(&mut self, matches: &ArgMatches) {
        self.namespace_is_flag = matches.value_source("namespace") == Some(ValueSource::CommandLine);
        self.context_is_flag = matches.value_source("context_name") == Some(ValueSource::CommandLine);
        self.credentials.prefer_flags(matches);
    }

    /// Takes what is not set from the selected context. Afterwards, `context_name` is the context in use. If servers are
    /// set, no context is used, because its token must reach only its own servers.
    pub fn with_context(mut self) -> Result<Self, CliError> {
        let selected = self.context_name.take();
        if !self.servers.is_empty() {
            let message = "both a context and servers are set; use only one of --context and --servers (SANDKEEPER_SERVERS)";
            return if self.context_is_flag { Err(CliError::Usage(message.to_owned())) } else { Ok(self) };
        }
        let usage = |error: anyhow::Error| CliError::Usage(format!("{error:#}"));
        let contexts = Contexts::load().map_err(usage)?;
        if let Some(name) = selected.or_else(|| contexts.current.clone()) {
            self.fall_back_to(contexts.get(&name).map_err(usage)?.clone());
            self.context_name = Some(name);
        }
        Ok(self)
    }

    /// Takes the servers of a context, and its other settings unless they are set.
    pub fn fall_back_to(&mut self, mut saved: Saved) {
        self.servers = std::mem::take(&mut saved.servers);
        self.namespace = self.namespace.take().or(saved.namespace.take());
        self.saved_gateway = saved.gateway.take();
        self.credentials.fall_back_to(saved.into());
    }

    /// The value of `--servers` without blanks and empty entries, or the default. The client checks the addresses.
    pub fn servers(&self) -> Vec<String> {
        if self.servers.is_empty() {
            return vec![DEFAULT_SERVER.to_owned()];
        }
        let trimmed = self.servers.iter().map(|server| server.trim());
        trimmed.filter(|server| !server.is_empty()).map(str::to_owned).collect()
    }

    /// A builder with the servers and their order.
    pub fn client_builder(&self) -> ClientBuilder {
        Client::builder().servers(self.servers()).balance(self.server_order != Some(ServerOrder::Listed))
    }

    /// A builder with the deadline and the credentials too.
    fn authenticated_builder(&self) -> Result<ClientBuilder, CliError> {
        let builder = self.client_builder().unreachable_after(UNREACHABLE_AFTER);
        self.credentials.apply(builder.deadline(self.deadline.unwrap_or(DEFAULT_DEADLINE)))
    }

    fn read(&self) -> v1::ReadOptions {
        let consistency = match self.consistency {
            Consistency::Linearizable => v1::Consistency::Linearizable,
            Consistency::Local => v1::Consistency::Local,
        };
        v1::ReadOptions { consistency: consistency.into(), min_revision: 0 }
    }
}
