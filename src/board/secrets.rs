//! The state of the cluster's secrets: what the controller knows, what a worker has found in the catalog, and a session's request.

use biha_io::secrets::{Login, Overview, Request};
use pgrx::{PgLwLock, pg_shmem_init};

use super::shared::{Encoded, Shared, SharedValue};

// SAFETY: no other library uses this name.
static OVERVIEW: Shared<Overview, 2048> = unsafe { PgLwLock::new(c"biha rotation") };
// SAFETY: as above.
static REQUEST: Shared<Request, 8> = unsafe { PgLwLock::new(c"biha rotation request") };
// SAFETY: as above.
static LOGIN: Shared<Login, 16384> = unsafe { PgLwLock::new(c"biha login") };
// SAFETY: as above.
static ACCEPTED: Shared<String, 2048> = unsafe { PgLwLock::new(c"biha accepted password") };

/// Called by the controller.
pub fn publish(overview: &Overview, login: Option<&Login>) {
    OVERVIEW.store(overview);
    let login = login.map(Encoded::new).unwrap_or_default();
    *LOGIN.exclusive() = login;
}

/// `None` until the controller has read its files.
pub fn overview() -> Option<Overview> {
    OVERVIEW.load()
}

/// `None` until the controller has read a password.
pub fn login() -> Option<Login> {
    LOGIN.load()
}

/// Asks the controller to begin a rotation. The overview shows whether it has.
pub fn request(request: Request) {
    REQUEST.store(&request);
    super::latches().wake_controller();
}

pub fn take_request() -> Option<Request> {
    let request = std::mem::take(&mut *REQUEST.exclusive());
    request.decode()
}

/// Notes the password that the members' role has on this server.
pub fn set_accepted(password: &str) {
    ACCEPTED.store(password);
    super::latches().wake_controller();
}

pub fn accepted() -> Option<String> {
    ACCEPTED.load()
}

pub(super) fn register() {
    pg_shmem_init!(OVERVIEW);
    pg_shmem_init!(REQUEST);
    pg_shmem_init!(LOGIN);
    pg_shmem_init!(ACCEPTED);
}
