//! The commands that work on every system. Each defines its own arguments in its file.

use clap::Subcommand;

use crate::{
    access, egress, events, fleet, image, judge, mcp, namespace, sandbox, template, volume, workload,
};

#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    Create(sandbox::create::CreateArgs),
    Run(workload::run::RunArgs),
    #[command(alias = "describe")]
    Get(sandbox::get::GetArgs),
    #[command(visible_aliases = ["ls", "ps"])]
    List(sandbox::list::ListArgs),
    Update(sandbox::update::UpdateArgs),
    Reset(sandbox::reset::ResetArgs),
    Stop(sandbox::stop::StopArgs),
    Start(sandbox::start::StartArgs),
    Suspend(sandbox::suspend::SuspendArgs),
    Resume(sandbox::suspend::ResumeArgs),
    Fork(sandbox::fork::ForkArgs),
    #[command(visible_alias = "rm", alias = "delete")]
    Terminate(sandbox::terminate::TerminateArgs),
    Wait(sandbox::wait::WaitArgs),
    Logs(workload::logs::LogsArgs),
    Activity(workload::activity::ActivityArgs),
    Explain(sandbox::explain::ExplainArgs),
    Attach(workload::attach::AttachArgs),
    Exec(workload::exec::ExecArgs),
    #[command(alias = "processes")]
    Process(workload::process::ProcessArgs),
    PortForward(workload::port_forward::PortForwardArgs),
    Preview(workload::preview::PreviewArgs),
    Stats(workload::stats::StatsArgs),
    Judge(Box<judge::JudgeArgs>),
    Cp(workload::cp::CpArgs),
    #[command(alias = "file")]
    Files(workload::files::FilesArgs),
    History(events::history::HistoryArgs),
    Watch(events::watch::WatchArgs),
    #[command(alias = "images")]
    Image(image::ImageArgs),
    #[command(alias = "templates")]
    Template(template::TemplateArgs),
    #[command(alias = "volumes")]
    Volume(volume::VolumeArgs),
    Egress(egress::EgressCommandArgs),
    #[command(alias = "secrets")]
    Secret(egress::secret::SecretCommandArgs),
    Mcp(mcp::McpArgs),
    Agents(fleet::agents::AgentsArgs),
    Capacity(fleet::capacity::CapacityArgs),
    #[command(alias = "tokens")]
    Token(access::token::TokenArgs),
    #[command(alias = "issuers")]
    Issuer(access::issuer::IssuerArgs),
    #[command(alias = "owners")]
    Owner(access::owner::OwnerArgs),
    #[command(alias = "ssh-keys")]
    SshKey(access::ssh_key::SshKeyArgs),
    Login(access::login::LoginArgs),
    #[command(alias = "contexts")]
    Context(access::contexts::ContextArgs),
    Whoami(access::whoami::WhoAmIArgs),
    #[command(alias = "quotas")]
    Quota(namespace::quota::QuotaArgs),
    #[command(alias = "namespaces")]
    Namespace(namespace::list::NamespaceArgs),
    Usage(namespace::usage::UsageArgs),
}
