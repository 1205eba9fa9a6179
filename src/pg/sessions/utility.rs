//! Utility statements (everything but SELECT, INSERT, UPDATE, DELETE and MERGE), as PostgreSQL passes them to its
//! ProcessUtility hook.

use std::ffi::{CStr, c_char};

use pgrx::{PgBox, PgList, pg_sys};

/// A utility statement that is about to be executed.
pub struct UtilityStatement {
    planned: *mut pg_sys::PlannedStmt,
}

/// The parts of an ALTER SYSTEM statement that biha needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterSystem {
    /// The setting; `None` for RESET ALL.
    pub name: Option<String>,
    /// The new value as it would be written; `None` for RESET and SET … TO DEFAULT.
    pub value: Option<String>,
}

/// An object that a statement takes away, by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TakenAway {
    Database(String),
    Role(String),
    /// An extension's schema has its name, and takes it along.
    Extension {
        name: String,
        /// That of the session.
        database: Option<String>,
    },
}

/// Where a statement makes files for which every standby needs a place, too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewPlace {
    /// CREATE TABLESPACE at this location.
    Directory(String),
    /// CREATE TABLESPACE without a location: it lies in the data directory.
    InPlace,
    /// CREATE DATABASE, or ALTER DATABASE SET TABLESPACE.
    OfDatabase {
        /// The database whose files are copied; `None` stands for template1.
        copied: Option<String>,
        /// The tablespace that they are copied into; `None` stands for the one that they are in.
        tablespace: Option<String>,
    },
}

impl UtilityStatement {
    /// The statement that PostgreSQL has passed to the ProcessUtility hook.
    ///
    /// # Safety
    /// `planned` must be valid for as long as this value is used.
    pub unsafe fn new(planned: *mut pg_sys::PlannedStmt) -> Self {
        UtilityStatement { planned }
    }

    fn node(&self) -> *mut pg_sys::Node {
        // SAFETY: the caller of `new` has promised that the statement is valid.
        unsafe { (*self.planned).utilityStmt }
    }

    /// What kind of statement it is.
    pub fn tag(&self) -> pg_sys::NodeTag {
        let node = self.node();
        // SAFETY: every node of a parse tree begins with its tag.
        if node.is_null() { pg_sys::NodeTag::T_Invalid } else { unsafe { (*node).type_ } }
    }

    /// The statement, if it is of this kind.
    ///
    /// # Safety
    /// `T` must be the struct of nodes with this tag.
    pub unsafe fn downcast<T>(&self, tag: pg_sys::NodeTag) -> Option<PgBox<T>> {
        // SAFETY: the caller promises that `T` is the struct for this tag.
        (self.tag() == tag).then(|| unsafe { PgBox::from_pg(self.node().cast::<T>()) })
    }

    /// The statement, if it is ALTER SYSTEM.
    pub fn alter_system(&self) -> Option<AlterSystem> {
        // SAFETY: PostgreSQL uses this struct for this tag.
        let statement =
            unsafe { self.downcast::<pg_sys::AlterSystemStmt>(pg_sys::NodeTag::T_AlterSystemStmt) }?;
        // SAFETY: the parser always sets this pointer.
        let set = unsafe { *statement.setstmt };
        let value = match set.kind {
            pg_sys::VariableSetKind::VAR_SET_VALUE => {
                // SAFETY: the parser has made the list of constants that this function expects. It returns a palloc'd
                // string, which is copied at once.
                text(unsafe { pg_sys::ExtractSetVariableArgs(statement.setstmt) })
            }
            _ => None,
        };
        Some(AlterSystem { name: text(set.name), value })
    }

    /// Whether the statement may change roles, or what they may do.
    pub fn changes_roles_or_rights(&self) -> bool {
        use pg_sys::NodeTag::{
            T_AlterRoleSetStmt, T_AlterRoleStmt, T_CreateRoleStmt, T_DropOwnedStmt, T_DropRoleStmt,
            T_GrantRoleStmt, T_GrantStmt,
        };
        matches!(
            self.tag(),
            T_AlterRoleSetStmt
                | T_AlterRoleStmt
                | T_CreateRoleStmt
                | T_DropOwnedStmt
                | T_DropRoleStmt
                | T_GrantRoleStmt
                | T_GrantStmt
        )
    }

    /// What the statement drops or renames, or makes nobody able to connect to: databases, roles and extensions.
    pub fn taken_away(&self) -> Vec<TakenAway> {
        use pg_sys::NodeTag::{T_AlterDatabaseStmt, T_DropRoleStmt, T_DropStmt, T_DropdbStmt, T_RenameStmt};
        use pg_sys::ObjectType::{OBJECT_DATABASE, OBJECT_EXTENSION, OBJECT_ROLE, OBJECT_SCHEMA};
        // SAFETY: PostgreSQL uses these structs for these tags. The lists have options and roles only.
        let found = unsafe {
            match self.tag() {
                T_DropdbStmt => self
                    .downcast::<pg_sys::DropdbStmt>(T_DropdbStmt)
                    .and_then(|statement| text(statement.dbname))
                    .map(TakenAway::Database),
                T_AlterDatabaseStmt => self
                    .downcast::<pg_sys::AlterDatabaseStmt>(T_AlterDatabaseStmt)
                    .filter(|statement| {
                        ["allow_connections", "connection_limit"]
                            .iter()
                            .any(|name| option(statement.options, name).is_some())
                    })
                    .and_then(|statement| text(statement.dbname))
                    .map(TakenAway::Database),
                T_RenameStmt => self.downcast::<pg_sys::RenameStmt>(T_RenameStmt).and_then(|statement| {
                    let name = text(statement.subname)?;
                    match statement.renameType {
                        OBJECT_DATABASE => Some(TakenAway::Database(name)),
                        OBJECT_ROLE => Some(TakenAway::Role(name)),
                        OBJECT_SCHEMA => Some(TakenAway::Extension { name, database: current_database() }),
                        _ => None,
                    }
                }),
                T_DropStmt => {
                    let Some(statement) = self
                        .downcast::<pg_sys::DropStmt>(T_DropStmt)
                        .filter(|statement| matches!(statement.removeType, OBJECT_EXTENSION | OBJECT_SCHEMA))
                    else {
                        return Vec::new();
                    };
                    // For these two kinds the parser makes a list of names.
                    let names = PgList::<pg_sys::String>::from_pg(statement.objects);
                    return names
                        .iter_ptr()
                        .filter_map(|name| text((*name).sval))
                        .map(|name| TakenAway::Extension { name, database: current_database() })
                        .collect();
                }
                T_DropRoleStmt => {
                    let Some(statement) = self.downcast::<pg_sys::DropRoleStmt>(T_DropRoleStmt) else {
                        return Vec::new();
                    };
                    let roles = PgList::<pg_sys::RoleSpec>::from_pg(statement.roles);
                    return roles
                        .iter_ptr()
                        .filter_map(|role| text((*role).rolename))
                        .map(TakenAway::Role)
                        .collect();
                }
                _ => None,
            }
        };
        found.into_iter().collect()
    }

    /// The OID of the database that this statement has created with the strategy `wal_log`. To be called after its execution.
    pub fn database_copied_through_wal(&self) -> Option<u32> {
        // SAFETY: PostgreSQL uses this struct for this tag, and its list has options only. The transaction is still open.
        unsafe {
            let statement = self.downcast::<pg_sys::CreatedbStmt>(pg_sys::NodeTag::T_CreatedbStmt)?;
            if option(statement.options, "strategy")
                .is_some_and(|name| name.eq_ignore_ascii_case("file_copy"))
            {
                return None;
            }
            Some(pg_sys::get_database_oid(statement.dbname, true).to_u32()).filter(|oid| *oid != 0)
        }
    }

    /// The place that the statement needs on every standby; `None` if it needs none.
    pub fn new_place(&self) -> Option<NewPlace> {
        use pg_sys::NodeTag::{T_AlterDatabaseStmt, T_CreateTableSpaceStmt, T_CreatedbStmt};
        // SAFETY: PostgreSQL uses these structs for these tags, and their lists have options only.
        unsafe {
            match self.tag() {
                T_CreateTableSpaceStmt => {
                    let statement = self.downcast::<pg_sys::CreateTableSpaceStmt>(T_CreateTableSpaceStmt)?;
                    Some(match text(statement.location)? {
                        location if location.is_empty() => NewPlace::InPlace,
                        location => NewPlace::Directory(location),
                    })
                }
                T_CreatedbStmt => {
                    let statement = self.downcast::<pg_sys::CreatedbStmt>(T_CreatedbStmt)?;
                    let (copied, tablespace) =
                        (option(statement.options, "template"), option(statement.options, "tablespace"));
                    Some(NewPlace::OfDatabase { copied, tablespace })
                }
                T_AlterDatabaseStmt => {
                    let statement = self.downcast::<pg_sys::AlterDatabaseStmt>(T_AlterDatabaseStmt)?;
                    let tablespace = Some(option(statement.options, "tablespace")?);
                    Some(NewPlace::OfDatabase { copied: text(statement.dbname), tablespace })
                }
                _ => None,
            }
        }
    }
}

/// The value of an option; `None` if it is not there, or DEFAULT.
///
/// # Safety
/// The list must be one of `DefElem`.
unsafe fn option(options: *mut pg_sys::List, name: &str) -> Option<String> {
    // SAFETY: as the caller promises. The parser gives each option a name, and the call returns a new text, or raises an
    // ERROR as PostgreSQL itself would for this statement.
    unsafe {
        let all = PgList::<pg_sys::DefElem>::from_pg(options);
        let found = all.iter_ptr().find(|option| text((**option).defname).as_deref() == Some(name))?;
        if (*found).arg.is_null() { None } else { text(pg_sys::defGetString(found)) }
    }
}

/// The name of the session's database.
fn current_database() -> Option<String> {
    // SAFETY: called in a transaction, as every utility statement runs in one. The call returns a new text, or null.
    text(unsafe { pg_sys::get_database_name(pg_sys::MyDatabaseId) })
}

fn text(pointer: *const c_char) -> Option<String> {
    // SAFETY: the pointer is null or a NUL-terminated string of the parse tree. It is copied at once.
    (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer) }.to_string_lossy().into_owned())
}
