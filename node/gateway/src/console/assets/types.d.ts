// The parts of the REST API's responses that the console reads. /openapi.json describes them all.

export interface Owner {
    id: string;
    name: string;
}

export interface Identity {
    name: string;
    owner?: Owner | null;
    signed_in?: boolean;
    expires_soon?: boolean;
    role: string;
    namespace: string;
}

export interface Token extends Identity {
    grants: string[];
    state: string;
    create_time: string | null;
    expire_time: string | null;
    last_use_time: string | null;
    secret?: string;
}

export interface Member {
    name: string;
    api_address: string;
    state: string;
    error: string;
    lag: number | null;
    status: {
        version: string;
        revision: number;
        history_digest: string;
        state_digest: string;
        uptime: number;
    } | null;
}

export interface Cluster {
    has_quorum: boolean;
    problems: { kind: string; node: string; message: string }[];
    backups: Backups | null;
    members: Member[];
}

export interface Backups {
    condition: string;
    last_time: string | null;
    warning: string;
}

export interface Verification {
    revision: number;
    identical: boolean;
    members: { name: string; history_digest: string; state_digest: string; error: string }[];
}

export interface Amount {
    slots: number;
    cpu_millis: number;
    memory_bytes: number;
    disk_bytes: number;
}

export interface Agent {
    id: string;
    status: string;
    cordoned: boolean;
    pressure: string[];
    busy: boolean;
    draining: boolean;
    pool: string;
    runtime: string;
    lost_since: string | null;
    total: Amount;
    allocated: Amount;
    devices: Device[];
    device_errors: string[];
}

export interface Device {
    name: string;
    sandbox: string;
    sandbox_id: string;
    missing: boolean;
}

export interface QuotaTotal {
    used: number;
    limit: number | null;
}

export interface Namespace {
    private: boolean;
    name: string;
    waiting: number;
    quota: {
        inherited: boolean;
        sandboxes: QuotaTotal;
        cpu_millis: QuotaTotal;
        memory_bytes: QuotaTotal;
        storage_bytes: QuotaTotal;
        devices: QuotaTotal;
        cpu_overcommit: number;
        memory_overcommit: number;
    };
}

export interface Capacity {
    total: Amount;
    free: Amount;
    sandboxes: number;
    agent_count: number;
    lost_agent_count: number;
    /** The most urgent ones. */
    agents: Agent[];
}

export interface Template {
    namespace: string;
    name: string;
    spec: { image: string; labels: Record<string, string> };
    image_digest: string;
    create_time: string | null;
    pool: { target: number; ready: number; starting: number; hits: number; misses: number; problem: string };
}

export interface Image {
    namespace: string;
    name: string;
    digest: string;
    size_bytes: number;
    create_time: string | null;
    shared: boolean;
}

export interface Build {
    id: string;
    namespace: string;
    status: string;
    images: string[];
    templates: string[];
    labels: Record<string, string>;
    digest: string;
    failure: { message: string; line: number; exit_code: number | null } | null;
    reason: string;
    agent_id: string;
    create_time: string;
    finish_time: string | null;
}

export interface BuildLog {
    build: Build;
    entries: { kind: string | null; text: string }[];
    next_offset: number;
    end: boolean;
}

export interface JobRun {
    exit_code: number | null;
    signal: number | null;
    stdout: string;
    stderr: string;
    stdout_truncated: boolean;
    stderr_truncated: boolean;
    wall_time: number | null;
    cpu_time: number | null;
    peak_memory_bytes: number | null;
    files: Record<string, { text?: string; truncated: boolean }>;
}

export interface JobCase extends JobRun {
    status: string;
    message: string;
}

export interface Job extends JobRun {
    id: string;
    namespace: string;
    status: string;
    reason: string;
    tag: string;
    compile: JobCase | null;
    cases: JobCase[];
    summary: { verdict: string; accepted: number; total: number; score?: number; max_score?: number } | null;
    create_time: string;
    finish_time: string | null;
    expire_time: string | null;
}

export interface JobQueue {
    available_count: number;
    waiting_count: number;
    processing_count: number;
    capacity: number;
}

export interface Volume {
    owner: Owner | null;
    id: string;
    namespace: string;
    name: string;
    kind: string | null;
    size_bytes: number;
    used_bytes: number;
    create_time: string | null;
    holder: string;
    holder_id: string;
    agent_id: string;
    pinned: boolean;
    checkpoint_time: string | null;
}

export interface EgressPolicy {
    rules: { egress: { allow: string[] } | null; deny: string[] };
}

export interface EgressLog {
    entries: {
        time: string | null;
        outcome: string | null;
        protocol: string | null;
        host: string;
        port: number;
        reason: string;
        count: number;
    }[];
    dropped: number;
    recording: boolean;
}

export interface Resources {
    cpu_millis: number | null;
    memory_bytes: number | null;
}

export interface Sandbox {
    owner: Owner | null;
    id: string;
    namespace: string;
    name: string;
    phase: string;
    reason: string;
    exit_code: number | null;
    agent_id: string;
    generation: number;
    restart_count: number;
    endpoints: string[];
    exposed_ports: number[];
    create_time: string | null;
    expire_time: string | null;
    image: string;
    image_digest: string;
    template: string;
    command: string[];
    args: string[];
    envs: Record<string, string>;
    labels: Record<string, string>;
    resources: Resources;
    reservation: Resources | null;
    assigned_devices: string[];
    network: string | null;
    egress: { allow: string[] } | null;
    options?: { egress_deny?: string[]; egress_headers?: string[]; devices?: string[] };
    saved_on_machine: string;
    revision: number;
    volumes: { volume: string; path: string }[];
    warm: boolean;
    idle_timed_out: boolean;
}

export interface ActivityEntry {
    id: string;
    kind: string | null;
    status: string | null;
    start_time: string;
    duration: number | null;
    subject: string;
    exit_code: number | null;
    output: string;
    output_truncated: boolean;
    size_bytes: number;
    error: string;
}

export interface Activity {
    entries: ActivityEntry[];
    truncated: boolean;
    warnings: string[];
}

export interface FileInfo {
    path: string;
    name: string;
    type: string | null;
    size_bytes: number;
    mode: string;
    uid: number;
    owner: string;
    modify_time: string;
    link_target: string;
}

export interface Process {
    id: number;
    pid: number;
    name: string;
    command: string[];
    start_time: string | null;
    exit_code: number | null;
}

export interface UsageSample {
    time: string;
    cpu_millis: number | null;
    memory_bytes: number | null;
}

export interface Stats extends UsageSample {
    memory_limit_bytes: number | null;
    history: UsageSample[];
}

export interface SandboxPage {
    sandboxes: Sandbox[];
    next_page_token: string;
    revision: number;
}

export interface Explanation {
    sandbox: Sandbox;
    summary: string;
    advice: string[];
}

export interface ClusterEvent {
    revision: number;
    time: string;
    type: string;
    actor: string;
    reason: string;
    namespace: string;
    name: string;
    sandbox_id: string;
    agent_id: string;
    exit_code: number | null;
    volume: string;
    snapshot: string;
    assigned_devices: string[];
}

export interface Exit {
    exit_code: number;
    usage: { limit: string | null; sandbox_end?: string | null } | null;
}

export type Measure = "sandbox_seconds" | "cpu_seconds" | "memory_byte_seconds" | "storage_byte_seconds";

export interface UsageRecord extends Record<Measure, number> {
    owner: Owner | null;
    namespace: string;
    start_time: string;
}

export interface UsageReport {
    since: string;
    until: string;
    records: UsageRecord[];
    next_page_token: string;
}
