//! The settings `biha.*` of postgresql.conf, which each node has for itself. What all nodes have in common is not here,
//! but in the cluster's replicated configuration.
//!
//! Each setting has a variable and a call that defines it, as in an extension written in C. A table would hide PostgreSQL's arguments,
//! which differ by type.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::time::Duration;

use biha_core::{Millis, NodeId};
use biha_io::secret_text::SecretText;
use biha_pgdata::paths;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum, pg_sys};

use crate::board;
use crate::settings::unreadable_files;
use crate::settings::{cluster, keep_slots, log_level, shadows};

/// A value of `biha.switchover_shutdown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PostgresGucEnum)]
pub enum ShutdownMode {
    /// `Immediate` if a fast shutdown would take long.
    #[name = c"auto"]
    Auto,
    /// The target waits for the shutdown checkpoint.
    #[name = c"fast"]
    Fast,
    /// The WAL is sealed, and the target does not wait for the shutdown.
    #[name = c"immediate"]
    Immediate,
}

/// `biha.id`: this node's number; 0 is "not configured".
pub static ID: GucSetting<i32> = GucSetting::<i32>::new(0);
/// `biha.host`: host name or address at which the other nodes reach this one.
pub static HOST: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.port`: port of the control channel; 0 stands for the server's port + 1. See [`control_port`].
pub static PORT: GucSetting<i32> = GucSetting::<i32>::new(0);
/// `biha.autorewind`: whether the node is rewound automatically when its WAL has diverged from the leader's.
pub static AUTOREWIND: GucSetting<bool> = GucSetting::<bool>::new(true);
/// `biha.accept_archive_loss`: a forced quorum in this session continues without the archive's WAL.
pub static ACCEPT_ARCHIVE_LOSS: GucSetting<bool> = GucSetting::<bool>::new(false);
/// `biha.autoanalyze`: whether a new leader has autovacuum analyze the tables whose counters are missing or stale.
pub static AUTOANALYZE: GucSetting<bool> = GucSetting::<bool>::new(true);
/// `biha.autowaltrim`: whether a crashed leader's diverged WAL is trimmed where that makes pg_rewind unnecessary.
pub static AUTOWALTRIM: GucSetting<bool> = GucSetting::<bool>::new(true);
/// `biha.switchover_shutdown`: how this node shuts down when it hands over as the leader.
pub static SWITCHOVER_SHUTDOWN: GucSetting<ShutdownMode> =
    GucSetting::<ShutdownMode>::new(ShutdownMode::Auto);
/// `biha.autoreclone`: whether the leader is copied automatically when this node can neither follow it nor be rewound.
pub static AUTORECLONE: GucSetting<bool> = GucSetting::<bool>::new(true);
/// `biha.autorepair`: whether a page that this server could not read is repaired automatically.
pub static AUTOREPAIR: GucSetting<bool> = GucSetting::<bool>::new(false);
/// `biha.flw_ro`: whether clients may read here while this node follows.
pub static FLW_RO: GucSetting<bool> = GucSetting::<bool>::new(true);
/// `biha.keep_lost_wal`: how many MB of WAL are kept that rewinds discard; 0 keeps none.
pub static KEEP_LOST_WAL: GucSetting<i32> = GucSetting::<i32>::new(1024);
/// `biha.keep_replaced_data`: for how many seconds the data is kept that a repair has overwritten; 0 keeps none.
static KEEP_REPLACED_DATA: GucSetting<i32> = GucSetting::<i32>::new(7 * 24 * 3600);
/// `biha.reclone_max_rate`: how many kB a second are copied at most when this node copies another one; 0 is no limit.
static RECLONE_MAX_RATE: GucSetting<i32> = GucSetting::<i32>::new(0);
/// `biha.rewind_max_rate`: the same for a rewind against the leader.
static REWIND_MAX_RATE: GucSetting<i32> = GucSetting::<i32>::new(0);
/// `biha.prewarm_max_rate`: how many kB a second this node reads at most when it is prewarmed; 0 is no limit.
static PREWARM_MAX_RATE: GucSetting<i32> = GucSetting::<i32>::new(128 * 1024);
/// `biha.prewarm_timeout`: how many ms a switchover from this node waits at most while its target is prewarmed; 0 is off.
static PREWARM_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(10_000);
/// `biha.prewarm_interval`: every how many seconds this node, as leader, prewarms its followers; 0 is off.
static PREWARM_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(0);
/// `biha.verify_interval`: every how many seconds this node, as leader, compares the data of all nodes; 0 is off.
static VERIFY_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(0);
/// `biha.verify_max_rate`: how many kB a second each node reads at most for that; 0 is no limit.
static VERIFY_MAX_RATE: GucSetting<i32> = GucSetting::<i32>::new(32 * 1024);
/// `biha.use_ssl`: whether the control channel uses TLS.
pub static USE_SSL: GucSetting<bool> = GucSetting::<bool>::new(true);
/// `biha.ssl_certificate`: certificate of this node.
pub static SSL_CERTIFICATE: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(Some(c"pg_biha/node.crt"));
/// `biha.ssl_private_key`: private key of this node.
pub static SSL_PRIVATE_KEY: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(Some(paths::TLS_FILES[1]));
/// `biha.ssl_ca`: certificate authority of the cluster.
pub static SSL_CA: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c"pg_biha/ca.crt"));
/// `biha.trust_refused`: whether a refused connection, after the former one was closed, proves that the leader has
/// died.
pub static TRUST_REFUSED: GucSetting<bool> = GucSetting::<bool>::new(false);
/// `biha.watchdog_timeout`: a leader gives up its leadership if its disk has taken no write, or its probe has failed,
/// for so many seconds; 0 is off.
pub static WATCHDOG_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(5);
/// `biha.http_listen`: where health checks, metrics and the status page are; unset is off.
static HTTP_LISTEN: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.cluster_name`: how monitoring names the cluster.
static CLUSTER_NAME: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.tags`: labels by which health checks select followers.
static TAGS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.http_ssl`: whether that is HTTPS.
pub static HTTP_SSL: GucSetting<bool> = GucSetting::<bool>::new(false);
/// `biha.http_ssl_cert_file`: the certificate for HTTPS; unset is the server's.
static HTTP_SSL_CERT_FILE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.http_ssl_key_file`: its key; unset is the certificate's file.
static HTTP_SSL_KEY_FILE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.http_admin`: whether HTTP requests may change the cluster.
pub static HTTP_ADMIN: GucSetting<bool> = GucSetting::<bool>::new(false);
/// `biha.event_command`: shell command that is run when this node's state or its leader changes; unset is none.
static EVENT_COMMAND: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.fence_command`: shell command that turns off a lost leader's machine before this node takes its place.
static FENCE_COMMAND: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.callbacks_timeout`: how many ms all callbacks of one event may take.
static CALLBACKS_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(10_000);
/// `biha.receiver_epoch`: number of the last change of the WAL receiver's settings. See
/// [`board::receiver_epoch_assigned`].
static RECEIVER_EPOCH: GucSetting<i32> = GucSetting::<i32>::new(0);
/// `biha.parameters_version`: the version of the cluster parameters that this process has loaded; 0 if there is none.
pub static PARAMETERS_VERSION: GucSetting<i32> = GucSetting::<i32>::new(0);

/// Defines the settings. Called in `_PG_init`, after all others that define settings of biha.
pub fn register() {
    GucRegistry::define_bool_guc(
        c"biha.accept_archive_loss",
        c"Lets biha.force_quorum() continue if the archive cannot be replayed to its end.",
        c"It can be set only in a session.",
        &ACCEPT_ARCHIVE_LOSS,
        GucContext::Userset,
        GucFlags::DISALLOW_IN_FILE | GucFlags::NO_SHOW_ALL,
    );
    use GucContext::{Postmaster, Sighup};
    let none = GucFlags::default();
    let int = |name, short, long, var, min, max, ctx, flags| {
        GucRegistry::define_int_guc(name, short, long, var, min, max, ctx, flags);
    };
    int(
        c"biha.id",
        c"Number of this node in the biha cluster.",
        c"Unique in the cluster; 0 means that biha is not configured here.",
        &ID,
        0,
        i32::MAX,
        Postmaster,
        none,
    );
    int(
        c"biha.port",
        c"Port of biha's control channel.",
        c"0 means the server's port + 1.",
        &PORT,
        0,
        65535,
        Postmaster,
        none,
    );
    GucRegistry::define_string_guc(
        c"biha.host",
        c"Host name or address where the other nodes reach this one.",
        c"",
        &HOST,
        Postmaster,
        none,
    );
    GucRegistry::define_string_guc(
        c"biha.http_listen",
        c"Address and port for health checks, metrics and the status page over HTTP.",
        c"Such as 10.0.0.1:8008; *:8008 is all addresses. Empty turns it off.",
        &HTTP_LISTEN,
        Postmaster,
        none,
    );
    GucRegistry::define_string_guc(
        c"biha.event_command",
        c"Shell command that is run when this node's state or its leader changes.",
        c"%e is the event, %n this node, %s its state, %t the term; %l, %h and %p are the leader, its host and its port.",
        &EVENT_COMMAND,
        Sighup,
        // It may hold passwords, as archive_command may.
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_string_guc(
        c"biha.fence_command",
        c"Shell command that powers off a failed leader's host before this node takes over.",
        c"%l is the former leader, %h its host, %p its port, %n this node. If the command fails, this node does not lead.",
        &FENCE_COMMAND,
        Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_string_guc(
        c"biha.http_ssl_cert_file",
        c"File with the certificate for HTTPS, followed by its intermediate certificates.",
        c"By default HTTPS uses the server's certificate and key.",
        &HTTP_SSL_CERT_FILE,
        Sighup,
        none,
    );
    GucRegistry::define_string_guc(
        c"biha.http_ssl_key_file",
        c"File with the private key for biha.http_ssl_cert_file.",
        c"By default the key is in the certificate's file.",
        &HTTP_SSL_KEY_FILE,
        Sighup,
        none,
    );
    GucRegistry::define_string_guc(
        c"biha.tags",
        c"Labels of this node for health checks.",
        c"NAME=VALUE, separated by commas. The tag noloadbalance excludes a follower from load balancing.",
        &TAGS,
        Sighup,
        none,
    );
    GucRegistry::define_string_guc(
        c"biha.cluster_name",
        c"Name of the cluster on the status page and in metrics.",
        c"By default the cluster is named by its ID.",
        &CLUSTER_NAME,
        Sighup,
        none,
    );
    let boolean = |name, short, var, ctx| GucRegistry::define_bool_guc(name, short, c"", var, ctx, none);
    boolean(
        c"biha.autorewind",
        c"Rewind this node automatically when its WAL has diverged.",
        &AUTOREWIND,
        Sighup,
    );
    boolean(
        c"biha.autoanalyze",
        c"Have autovacuum analyze changed tables after a change of leader, which loses their counters.",
        &AUTOANALYZE,
        Sighup,
    );
    boolean(
        c"biha.autowaltrim",
        c"Trim a crashed leader's diverged WAL instead of running pg_rewind, if that WAL has not reached the data files.",
        &AUTOWALTRIM,
        Sighup,
    );
    GucRegistry::define_enum_guc(
        c"biha.switchover_shutdown",
        c"Selects how the old leader shuts down in a switchover.",
        c"Writes pause during a fast shutdown. An immediate shutdown happens after the pause, but resets this node's cumulative statistics.",
        &SWITCHOVER_SHUTDOWN,
        Sighup,
        GucFlags::default(),
    );
    boolean(
        c"biha.autoreclone",
        c"Re-clone this node automatically if it can neither be rewound nor follow the leader.",
        &AUTORECLONE,
        Sighup,
    );
    boolean(
        c"biha.autorepair",
        c"Automatically repair a corrupt page from another node when this server fails to read it.",
        &AUTOREPAIR,
        Sighup,
    );
    boolean(c"biha.flw_ro", c"Allow clients to read on this node while it is a follower.", &FLW_RO, Sighup);
    boolean(c"biha.http_admin", c"Accept administrative requests over HTTP.", &HTTP_ADMIN, Sighup);
    boolean(c"biha.http_ssl", c"Serve only HTTPS.", &HTTP_SSL, Postmaster);
    boolean(c"biha.use_ssl", c"Use TLS on biha's control channel.", &USE_SSL, Postmaster);
    boolean(
        c"biha.trust_refused",
        c"Treat a refused connection as a leader failure after the leader's connection has closed.",
        &TRUST_REFUSED,
        Sighup,
    );
    int(
        c"biha.callbacks_timeout",
        c"How long all functions that are registered for an event may take together.",
        c"",
        &CALLBACKS_TIMEOUT,
        1000,
        i32::MAX,
        Sighup,
        GucFlags::UNIT_MS,
    );
    int(
        c"biha.watchdog_timeout",
        c"How long a leader's disk or probe may fail before the leader starts a switchover.",
        c"0 turns it off.",
        &WATCHDOG_TIMEOUT,
        0,
        3600,
        Sighup,
        GucFlags::UNIT_S,
    );
    int(
        c"biha.keep_lost_wal",
        c"Maximum total size of the diverged WAL that is saved when rewinds discard it.",
        c"0 turns it off.",
        &KEEP_LOST_WAL,
        0,
        1 << 20,
        Sighup,
        GucFlags::UNIT_MB,
    );
    int(
        c"biha.keep_replaced_data",
        c"How long the data is kept that a rewind, a re-clone or a page repair has overwritten.",
        c"0 turns it off. The data is removed earlier if disk space is low.",
        &KEEP_REPLACED_DATA,
        0,
        i32::MAX,
        Sighup,
        GucFlags::UNIT_S,
    );
    int(
        c"biha.reclone_max_rate",
        c"Maximum amount of data per second that an automatic re-clone copies.",
        c"0 means no limit. PostgreSQL supports limits from 32 kB to 1 GB.",
        &RECLONE_MAX_RATE,
        0,
        1 << 20,
        Sighup,
        GucFlags::UNIT_KB,
    );
    int(
        c"biha.rewind_max_rate",
        c"Maximum amount of data per second that a rewind copies from the leader.",
        c"0 means no limit. Less than 32 kB counts as 32 kB.",
        &REWIND_MAX_RATE,
        0,
        1 << 20,
        Sighup,
        GucFlags::UNIT_KB,
    );
    int(
        c"biha.prewarm_max_rate",
        c"Maximum amount of data per second that this node reads to load the leader's hot pages.",
        c"0 means no limit. Less than 32 kB counts as 32 kB.",
        &PREWARM_MAX_RATE,
        0,
        i32::MAX,
        Sighup,
        GucFlags::UNIT_KB,
    );
    int(
        c"biha.prewarm_timeout",
        c"How long a switchover waits for its target to load the leader's hot pages.",
        c"0 turns it off.",
        &PREWARM_TIMEOUT,
        0,
        240_000,
        Sighup,
        GucFlags::UNIT_MS,
    );
    int(
        c"biha.prewarm_interval",
        c"How often the leader has its followers load its hot pages.",
        c"0 turns it off.",
        &PREWARM_INTERVAL,
        0,
        86_400,
        Sighup,
        GucFlags::UNIT_S,
    );
    int(
        c"biha.verify_interval",
        c"How often the leader compares the data of all nodes.",
        c"0 turns it off.",
        &VERIFY_INTERVAL,
        0,
        i32::MAX,
        Sighup,
        GucFlags::UNIT_S,
    );
    int(
        c"biha.verify_max_rate",
        c"Maximum amount of data per second that each node reads for the periodic verification.",
        c"0 means no limit. Less than 32 kB counts as 32 kB.",
        &VERIFY_MAX_RATE,
        0,
        i32::MAX,
        Sighup,
        GucFlags::UNIT_KB,
    );
    int(
        c"biha.parameters_version",
        c"Shows the version of the cluster parameters that this server has loaded.",
        c"0 means that there are none.",
        &PARAMETERS_VERSION,
        0,
        i32::MAX,
        Sighup,
        GucFlags::DISALLOW_IN_AUTO_FILE,
    );
    let path = |name, short, var| {
        GucRegistry::define_string_guc(
            name,
            short,
            c"Relative to the data directory.",
            var,
            Postmaster,
            none,
        );
    };
    path(c"biha.ssl_certificate", c"Certificate of this node for the control channel.", &SSL_CERTIFICATE);
    path(c"biha.ssl_private_key", c"Private key of this node for the control channel.", &SSL_PRIVATE_KEY);
    path(c"biha.ssl_ca", c"Certificate authority of the cluster's control channel.", &SSL_CA);
    // SAFETY: the function has the signature of an assign hook, and only writes an atomic.
    unsafe {
        GucRegistry::define_int_guc_with_hooks(
            c"biha.receiver_epoch",
            c"Internal: number of the last change of the WAL receiver's settings.",
            c"",
            &RECEIVER_EPOCH,
            0,
            i32::MAX,
            Sighup,
            GucFlags::NO_SHOW_ALL | GucFlags::DISALLOW_IN_AUTO_FILE,
            None,
            Some(board::receiver_epoch_assigned),
            None,
        );
    }
    unreadable_files::register();
    keep_slots::register();
    log_level::register();
    shadows::register();
    cluster::register();
    // SAFETY: the text is NUL-terminated. All settings with this prefix are defined by now.
    unsafe { pg_sys::MarkGUCPrefixReserved(c"biha".as_ptr()) };
}

/// Whether biha is configured on this node. If not, PostgreSQL must behave as if biha were absent.
pub fn configured() -> bool {
    ID.get() > 0
}

/// This node's number.
pub fn node_id() -> NodeId {
    NodeId(ID.get().unsigned_abs())
}

/// `biha.http_listen`, if it is set.
pub fn http_listen() -> Option<String> {
    text(&HTTP_LISTEN)
}

/// `biha.http_ssl_cert_file` and its key, if it is set.
pub fn http_ssl_files() -> Option<biha_io::https::Files> {
    let certificate = text(&HTTP_SSL_CERT_FILE)?;
    let key = text(&HTTP_SSL_KEY_FILE).unwrap_or_else(|| certificate.clone());
    Some(biha_io::https::Files { certificate: certificate.into(), key: key.into() })
}

/// The values in `biha.tags` by name. A name without a value stands for `true`.
pub fn tags() -> BTreeMap<String, String> {
    let list = text(&TAGS).unwrap_or_default();
    let pairs = list
        .split(',')
        .filter(|tag| !tag.trim().is_empty())
        .map(|tag| tag.split_once('=').unwrap_or((tag, "true")));
    pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect()
}

/// `biha.cluster_name`, if it is set.
pub fn cluster_name() -> Option<String> {
    text(&CLUSTER_NAME)
}

/// `biha.reclone_max_rate`, if there is a limit: in kB a second, as pg_basebackup takes it.
pub fn reclone_max_rate() -> Option<i32> {
    max_rate(&RECLONE_MAX_RATE)
}

/// `biha.rewind_max_rate`, likewise.
pub fn rewind_max_rate() -> Option<i32> {
    max_rate(&REWIND_MAX_RATE)
}

/// `biha.prewarm_max_rate`, likewise.
pub fn prewarm_max_rate() -> Option<i32> {
    max_rate(&PREWARM_MAX_RATE)
}

/// `biha.verify_max_rate`, likewise.
pub fn verify_max_rate() -> Option<i32> {
    max_rate(&VERIFY_MAX_RATE)
}

fn max_rate(setting: &GucSetting<i32>) -> Option<i32> {
    Some(setting.get()).filter(|rate| *rate > 0).map(|rate| rate.max(32))
}

/// `biha.prewarm_timeout`.
pub fn prewarm_timeout() -> Duration {
    Duration::from_millis(PREWARM_TIMEOUT.get().unsigned_abs().into())
}

/// `biha.prewarm_interval`, unless it is off.
pub fn prewarm_interval() -> Option<Duration> {
    interval(&PREWARM_INTERVAL)
}

/// `biha.verify_interval`, unless it is off.
pub fn verify_interval() -> Option<Duration> {
    interval(&VERIFY_INTERVAL)
}

/// `biha.keep_replaced_data`, unless it is off.
pub fn keep_replaced_data() -> Option<Duration> {
    interval(&KEEP_REPLACED_DATA)
}

fn interval(seconds: &GucSetting<i32>) -> Option<Duration> {
    Some(Duration::from_secs(seconds.get().unsigned_abs().into())).filter(|time| !time.is_zero())
}

/// `biha.event_command`, if it is set.
pub fn event_command() -> Option<SecretText> {
    text(&EVENT_COMMAND).map(SecretText::from)
}

/// `biha.fence_command`, if it is set.
pub fn fence_command() -> Option<SecretText> {
    text(&FENCE_COMMAND).map(SecretText::from)
}

/// `biha.callbacks_timeout`, in ms.
pub fn callbacks_timeout() -> Millis {
    CALLBACKS_TIMEOUT.get().unsigned_abs().into()
}

/// A setting's value without spaces around it, if anything is left of it.
fn text(setting: &GucSetting<Option<CString>>) -> Option<String> {
    let value = setting.get()?.to_string_lossy().trim().to_owned();
    (!value.is_empty()).then_some(value)
}

/// Port of the control channel.
pub fn control_port() -> u16 {
    let port = match PORT.get() {
        // SAFETY: this is a plain variable, set before libraries are loaded.
        0 => (unsafe { pg_sys::PostPortNumber }) + 1,
        port => port,
    };
    u16::try_from(port).unwrap_or(0)
}

/// After how many ms a failing disk is reported: `biha.watchdog_timeout`, or its default while the watchdog is off.
pub fn fault_timeout() -> biha_core::Millis {
    match WATCHDOG_TIMEOUT.get() {
        0 => 5000,
        seconds => biha_core::Millis::from(seconds.unsigned_abs()) * 1000,
    }
}
