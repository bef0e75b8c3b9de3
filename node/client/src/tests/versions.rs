//! Fields that an older cluster would ignore.

use sandkeeper_proto::v1;
use tonic::Code;

use super::fake::Fake;
use crate::{Client, ClientError, ExecTask};

/// A server at revision 9, whose statuses have these cluster versions and revisions.
async fn server(statuses: &[(u64, u64)]) -> (Fake, Client) {
    let fake = Fake::start().await;
    fake.script().revision = 9;
    fake.script().statuses.extend(statuses);
    let client = Client::builder().servers([&fake.address]).build().unwrap();
    (fake, client)
}

fn with(change: fn(&mut v1::CreateSandboxRequest)) -> v1::CreateSandboxRequest {
    let mut create = v1::CreateSandboxRequest { name: "web".into(), ..Default::default() };
    change(&mut create);
    create
}

#[track_caller]
fn assert_needs<T>(version: u64, result: Result<T, ClientError>) {
    let error = result.map(drop).unwrap_err();
    assert_eq!(error.code(), Some(Code::FailedPrecondition), "{error}");
    assert!(error.to_string().contains(&format!("needs cluster version {version},")), "{error}");
}

#[tokio::test]
async fn no_create_with_a_newer_field_is_sent() {
    let (fake, client) = server(&[(3, 9)]).await;
    let mut stream = client.create_stream("");
    for (version, create) in [
        (4, with(|create| create.runtime_class = "gvisor".into())),
        (5, with(|create| create.volumes.push(v1::VolumeMount::default()))),
        (5, with(|create| create.home = Some(v1::OwnedVolume::default()))),
        (5, with(|create| create.disk = Some(v1::OwnedVolume::default()))),
        (8, with(|create| create.template = "python".into())),
        (8, with(|create| create.egress = Some(v1::Egress::default()))),
        (8, with(|create| create.idle = Some(v1::IdlePolicy::default()))),
        (8, with(|create| create.no_init = true)),
        (8, with(|create| create.allow_setuid = true)),
        (10, with(|create| create.template_namespace = "shared".into())),
        (10, with(|create| create.no_memory_snapshot = true)),
        (14, with(|create| create.egress = Some(v1::Egress { allow: vec!["pypi.org".into()] }))),
        (14, with(|create| create.options.get_or_insert_default().egress_intercept = true)),
        (17, with(|create| create.options.get_or_insert_default().nesting = true)),
        (17, with(|create| create.options.get_or_insert_default().show_limits = true)),
        (19, with(|create| create.options.get_or_insert_default().devices.push("gpu".into()))),
    ] {
        assert_needs(version, client.create(create.clone()).await);
        let creates = vec![with(|_| {}), create.clone()];
        let batch = v1::BatchCreateSandboxesRequest { creates, ..Default::default() };
        assert_needs(version, client.batch_create(batch).await);
        let template = v1::CreateTemplateRequest { spec: Some(create.clone()), ..Default::default() };
        assert_needs(version, client.create_template(template).await);
        stream.send(create).await.unwrap();
        assert_needs(version, stream.next().await.unwrap().unwrap().result);
    }
    assert!(fake.script().creates.is_empty());
    client.create(with(|_| {})).await.unwrap();
}

#[tokio::test]
async fn no_other_request_with_a_newer_field_is_sent() {
    let (_fake, client) = server(&[(3, 9)]).await;
    let update = v1::UpdateSandboxRequest { unset_envs: vec!["A".into()], ..Default::default() };
    assert_needs(5, client.update(update).await);
    let mut update = v1::UpdateSandboxRequest::default();
    update.update_mask.get_or_insert_default().paths.push("egress_deny".into());
    assert_needs(14, client.update(update).await);
    let token = v1::CreateTokenRequest { grants: vec![v1::Grant::Nesting.into()], ..Default::default() };
    assert_needs(17, client.create_token(token).await);
    assert_needs(14, client.set_secret(v1::SetSecretRequest::default()).await);
    assert_needs(14, client.set_egress_policy(v1::SetEgressPolicyRequest::default()).await);
    let filter = v1::EventFilter { volume: "data".into(), ..Default::default() };
    assert_needs(5, client.watch(1, filter.clone()).next().await);
    assert_needs(
        5,
        client.events(v1::ListEventsRequest { filter: Some(filter), ..Default::default() }).await,
    );
    assert_needs(12, client.list_images(v1::ListImagesRequest::default()).await);
    assert_needs(12, client.download_blob(v1::DownloadBlobRequest::default()).await);
    assert_needs(12, Box::pin(client.start_build(v1::StartBuildRequest::default())).await);
    let session = v1::SessionKind::Shell.into();
    for (version, task) in [
        (8, ExecTask::ReadFiles(v1::ReadFiles { user: "ann".into(), ..Default::default() })),
        (8, ExecTask::WriteFiles(v1::WriteFiles { keep_owners: true, ..Default::default() })),
        (10, ExecTask::Command(v1::ExecCommand { session, ..Default::default() })),
    ] {
        assert_needs(version, client.exec(v1::SandboxRef::default(), task).await);
    }
}

#[tokio::test]
async fn no_overcommit_ratio_and_nothing_about_devices_is_sent() {
    let (_fake, client) = server(&[(18, 9)]).await;
    let limits = Some(v1::QuotaLimits { devices: Some(0), ..Default::default() });
    let with_rules = |rules| v1::SetQuotaRequest { rules: Some(rules), ..Default::default() };
    let without = |name: &str| v1::SetQuotaRequest { unset: vec![name.into()], ..Default::default() };
    for request in [
        with_rules(v1::SandboxRules { cpu_overcommit_millis: Some(2_000), ..Default::default() }),
        with_rules(v1::SandboxRules { memory_overcommit_millis: Some(2_000), ..Default::default() }),
        v1::SetQuotaRequest { limits, ..Default::default() },
        without("cpu_overcommit_millis"),
        without("memory_overcommit_millis"),
        without("devices"),
    ] {
        assert_needs(19, client.set_quota(request).await);
    }
    let token = v1::CreateTokenRequest { grants: vec![v1::Grant::Devices.into()], ..Default::default() };
    assert_needs(19, client.create_token(token).await);
    assert_needs(19, client.sign_up_ssh_key(v1::SignUpSshKeyRequest { limits, ..Default::default() }).await);
}

#[tokio::test]
async fn a_lagging_node_causes_no_refusal_and_the_version_is_read_once() {
    let (fake, client) = server(&[(3, 7), (3, 8), (8, 9), (3, 9)]).await;
    for _ in 0..2 {
        client.clone().create(with(|create| create.no_init = true)).await.unwrap();
    }
    assert_eq!(fake.script().creates.len(), 2);
}

#[tokio::test]
async fn no_job_with_a_newer_field_is_sent() {
    let (_fake, client) = server(&[(14, 9)]).await;
    let job = |task| v1::SubmitJobRequest { task: Some(task), ..Default::default() };
    for request in [
        job(v1::JobTask { cases: vec![v1::JobCase::default()], ..Default::default() }),
        job(v1::JobTask { max_output: 1, ..Default::default() }),
        job(v1::JobTask { output_limit: 262_145, ..Default::default() }),
        v1::SubmitJobRequest { tag: "a".into(), ..job(v1::JobTask::default()) },
    ] {
        assert_needs(15, client.submit_job(request).await);
    }
    let sized = |bytes| job(v1::JobTask { stdin: vec![0_u8; bytes].into(), ..Default::default() });
    client.pack_job(&mut sized(512 * 1024)).await.unwrap();
    assert_needs(15, client.pack_job(&mut sized(512 * 1024 + 1)).await);
}
