//! The state of the cluster's secrets: what the controller knows, what a worker has found in the catalog, and a session's request.

use biha_io::secrets::{Login, Overview, Request};
use pgrx::{PgLwLock, pg_guard, pg_shmem_init, pg_sys};

use super::blob::Blob;

// SAFETY: no other library uses this name.
static OVERVIEW: PgLwLock<Blob<2048>> = unsafe { PgLwLock::new(c"biha rotation") };
// SAFETY: as above.
static REQUEST: PgLwLock<Blob<8>> = unsafe { PgLwLock::new(c"biha rotation request") };
// SAFETY: as above.
static LOGIN: PgLwLock<Blob<16384>> = unsafe { PgLwLock::new(c"biha login") };
// SAFETY: as above.
static ACCEPTED: PgLwLock<Blob<2048>> = unsafe { PgLwLock::new(c"biha accepted password") };

/// Called by the controller.
pub fn publish(overview: &Overview, login: Option<&Login>) {
    let overview = Blob::encode(overview).unwrap_or_default();
    let login = login.and_then(Blob::encode).unwrap_or_default();
    *OVERVIEW.exclusive() = overview;
    *LOGIN.exclusive() = login;
}

/// `None` until the controller has read its files.
pub fn overview() -> Option<Overview> {
    Blob::load(&OVERVIEW)
}

/// `None` until the controller has read a password.
pub fn login() -> Option<Login> {
    Blob::load(&LOGIN)
}

/// Asks the controller to begin a rotation. The overview shows whether it has.
pub fn request(request: Request) {
    let blob = Blob::encode(&request).unwrap_or_default();
    *REQUEST.exclusive() = blob;
    super::latches().wake_controller();
}

pub fn take_request() -> Option<Request> {
    let blob = std::mem::take(&mut *REQUEST.exclusive());
    blob.decode()
}

/// Notes the password that the members' role has on this server.
pub fn set_accepted(password: &str) {
    let blob = Blob::encode(&password).unwrap_or_default();
    *ACCEPTED.exclusive() = blob;
    super::latches().wake_controller();
}

pub fn accepted() -> Option<String> {
    Blob::load(&ACCEPTED)
}

pub(super) fn register() {
    pg_shmem_init!(OVERVIEW);
    pg_shmem_init!(REQUEST);
    pg_shmem_init!(LOGIN);
    pg_shmem_init!(ACCEPTED);
}
