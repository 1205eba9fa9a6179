//! biha: high availability built into PostgreSQL.

mod agent;
#[allow(unsafe_code)]
mod board;
#[allow(unsafe_code)]
mod controller;
mod files;
mod health;
mod hooks;
#[allow(unsafe_code)]
mod lifecycle;
mod members;
#[allow(unsafe_code)]
mod pg;
mod replay;
#[allow(unsafe_code)]
mod session;
#[allow(unsafe_code)]
mod settings;
mod sqlapi;
mod verify;
mod wal;
mod web;

use pgrx::prelude::*;

::pgrx::pg_module_magic!();

/// Called by PostgreSQL when the library is loaded.
#[allow(non_snake_case, unsafe_code)]
#[pg_guard]
pub extern "C-unwind" fn _PG_init() {
    // PostgreSQL also loads the library for CREATE EXTENSION, for calls of its functions, and into the sessions of a major upgrade.
    // SAFETY: this is a plain variable of this process.
    if !unsafe { pg_sys::process_shared_preload_libraries_in_progress } {
        pg::sessions::owner_privileges::install_if_upgrading();
        return;
    }
    if replay::confinement::install_if_requested() {
        return;
    }
    lifecycle::minimum_settings::register();
    settings::guc::register();
    settings::version::register();
    replay::register();
    agent::trial_start::register();
    agent::replaced_expiry::register();
    agent::archive::shown::register();
    if !lifecycle::manages_this_server() {
        return;
    }
    members::libpq_environment::hide();
    lifecycle::worker_places::add();
    files::state_files::keep_private();
    board::register();
    board::damaged_pages::init();
    pg::probe_session::init();
    pg::log_hook::on_idle_orphan(session::exit::delay_idle_orphan);
    pg::processes::after_libraries::run(install_outer_hooks);
    lifecycle::init();
    board::leader_wal::init();
    if let Some(mismatch) = pg::internals::mismatch() {
        warning!("{mismatch}");
    }
    replay::install();
    pg::intercept::redo::watch_messages(|message| {
        agent::parameters::note_message(message);
        members::replaced_pages::note_message(message);
    });
    pg::intercept::stream_request::install(wal::repeated_segment::first_needed);
    pg::intercept::catalog_feedback::install(wal::logical_slots::needed_rows);
    members::role::init();
    session::gate::init(lifecycle::is_stopping);
    session::login::init(session::gate::admit_client);
    session::consumer::init(lifecycle::is_ending);
    session::consumer_limits::init(session::consumer_limits::Shutdown {
        is_ending: lifecycle::is_ending,
        is_restarting: lifecycle::is_restarting,
    });
    controller::register();
    agent::register();
    web::register();
}

/// These hooks are installed last, because some libraries, such as Citus, require them to be unused or replace them. biha itself is still
/// loaded first, so that the commit gate's callback follows whatever other libraries write before a commit.
fn install_outer_hooks() {
    pg::log_hook::install(|state, id, text| {
        board::damaged_pages::note_error(state, text);
        lifecycle::note_error(state);
        members::hba::note_refusal(id, text);
        session::outcomes::note_error(state, id, text);
    });
    session::utility::install();
    session::gate::install_executor_hook();
    session::gate::install_function_hook();
}

/// The entry point of the web worker. It is here because `web` must not depend on `lifecycle`.
#[pg_guard]
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn biha_web_main(_argument: pg_sys::Datum) {
    web::main(lifecycle::is_stopping);
}

/// The entry point of the workers of all tasks (`pg::task`). The argument is the number of the task.
#[pg_guard]
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn biha_task_main(number: pg_sys::Datum) {
    use pg::task::Task;
    let Some(task) = Task::from_number(number.value()) else { return };
    let argument = pgrx::bgworkers::BackgroundWorker::get_extra();
    match task {
        Task::ReadCallbacks | Task::Callback => hooks::callbacks::worker::main(),
        Task::EventCommand => hooks::event_command::main(),
        Task::Schedule => agent::schedule::worker::main(),
        Task::Parameters => agent::parameters::worker::main(),
        Task::Password => members::accepted_password::main(),
        Task::OwnRole => members::role::main(),
        Task::Checks => health::worker::main(agent::trial_start::would_start),
        Task::DatabaseCheck => pg::sessions::database_check::main(argument),
        Task::Autoanalyze => agent::autovacuum_backlog::main(argument),
        Task::Prewarm => agent::prewarm::worker::main(argument),
        Task::BlockRepair => agent::block_repairs::main(argument),
    }
}

extension_sql_file!(
    "../sql/views.sql",
    name = "views",
    requires = [
        sqlapi::read::status,
        sqlapi::read::nodes,
        sqlapi::read::config,
        sqlapi::health::probe_failures,
        sqlapi::schedule::scheduled,
        sqlapi::topology::topology
    ]
);
extension_sql_file!("../sql/callbacks.sql", name = "callbacks", requires = ["views"]);
extension_sql_file!("../sql/checks.sql", name = "checks", requires = ["callbacks"]);
extension_sql_file!("../sql/parameters.sql", name = "parameters", requires = ["checks"]);
extension_sql_file!("../sql/upgrade_tasks.sql", name = "upgrade_tasks", requires = ["parameters"]);
extension_sql_file!("../sql/grants.sql", name = "grants", finalize);

#[cfg(feature = "pg_test")]
#[path = "../pg_test/mod.rs"]
pub mod pg_test;
