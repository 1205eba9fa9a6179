//! The client of this session.

use std::ffi::{CStr, CString};
use std::mem::ManuallyDrop;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::FromRawFd;

use pgrx::pg_sys;

use super::compat;

/// The role with which the members of the cluster, and bihactl, log in to each other.
const MEMBERS: &CStr = c"biha_replication_user";

/// Whether this process serves a replication connection.
pub fn is_wal_sender() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::am_walsender }
}

/// A client that has been authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    role: pg_sys::Oid,
    /// The database that it has asked for.
    pub database: CString,
}

impl Client {
    /// The client of this session; `None` in a background worker, and in a WAL sender, whose client is another server or
    /// a backup. The catalog must be readable: in a transaction, or since PostgreSQL has authenticated the client.
    pub fn of_this_session() -> Option<Client> {
        if is_wal_sender() { None } else { Client::of_this_process() }
    }

    /// The same, including the client of a WAL sender. A subscriber copies tables through such a connection.
    pub fn of_this_process() -> Option<Client> {
        // SAFETY: these are plain variables of this process. The lookup only reads the catalog, and returns InvalidOid for
        // an unknown role.
        unsafe {
            if pg_sys::MyProcPort.is_null() {
                return None;
            }
            let (user, database) = compat::client_names();
            Some(Client { role: pg_sys::get_role_oid(user.as_ptr(), true), database })
        }
    }

    /// Whether it has logged in as superuser.
    pub fn is_superuser(&self) -> bool {
        // SAFETY: the function only reads the catalog.
        unsafe { pg_sys::superuser_arg(self.role) }
    }

    /// Whether it is another member of the cluster, or bihactl.
    pub fn is_member(&self) -> bool {
        // SAFETY: the function only reads the catalog, and returns InvalidOid for an unknown role.
        let members = unsafe { pg_sys::get_role_oid(MEMBERS.as_ptr(), true) };
        members != pg_sys::InvalidOid && self.role == members
    }

    /// Whether it has logged in as a member of `pg_monitor`, or of a role that is one.
    pub fn may_monitor(&self) -> bool {
        // SAFETY: the function only reads the catalog. PostgreSQL calls it for pg_hba.conf at the same point of a login.
        unsafe { pg_sys::is_member_of_role_nosuper(self.role, pg_sys::Oid::from(pg_sys::ROLE_PG_MONITOR)) }
    }
}

/// The connection of this process's client, if there is one.
pub fn socket() -> Option<std::os::fd::RawFd> {
    // SAFETY: MyProcPort is null, or points to this process's `struct Port`, whose first field is the socket in all versions.
    unsafe { pg_sys::MyProcPort.cast::<std::os::fd::RawFd>().as_ref() }.copied().filter(|fd| *fd >= 0)
}

/// Shuts the connection down, so that the client learns nothing more. Async-signal-safe.
pub fn disconnect() {
    let Some(socket) = socket() else { return };
    // SAFETY: the descriptor stays open. The interrupted code may be about to read `errno`.
    unsafe {
        let errno = *libc::__errno_location();
        libc::shutdown(socket, libc::SHUT_RDWR);
        *libc::__errno_location() = errno;
    }
}

/// The addresses of the client and of the server, if this process has a TCP connection. This does not allocate.
pub fn addresses() -> Option<(SocketAddr, SocketAddr)> {
    // SAFETY: the descriptor is open, and is not closed here.
    let socket = ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(socket()?) });
    socket.peer_addr().ok().zip(socket.local_addr().ok())
}

/// The user and the database that the client has asked for; `None` in a background worker and in a WAL sender.
pub fn names() -> Option<(CString, CString)> {
    // SAFETY: these are plain variables of this process, and the names are read only if there is a client.
    unsafe { (!pg_sys::MyProcPort.is_null() && !pg_sys::am_walsender).then(|| compat::client_names()) }
}

/// Whether PostgreSQL has found the client's database in the catalog.
pub fn has_database() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::MyDatabaseId != pg_sys::InvalidOid }
}

/// Whether the session has applied its settings and loaded its libraries. `PostgresMain` creates the context for messages afterwards.
#[inline]
pub fn has_started() -> bool {
    // SAFETY: this is a plain variable of this process.
    !unsafe { pg_sys::MessageContext }.is_null()
}

/// Whether the current role is a superuser, which SET ROLE and SECURITY DEFINER change. To be called in a transaction.
pub fn acts_as_superuser() -> bool {
    // SAFETY: the function only reads the catalog.
    unsafe { pg_sys::superuser() }
}
