//! SQL text in any database encoding. pgrx's `String` and `JsonB` take the bytes for UTF-8, and panic if they are not.

use std::ffi::{CStr, CString, c_char, c_int};
use std::ops::Deref;

use pgrx::callconv::{Arg, ArgAbi, BoxRet, FcInfo};
use pgrx::datum::{Datum, UnboxDatum};
use pgrx::nullable::Nullable;
use pgrx::prelude::*;

const UTF8: c_int = pg_sys::pg_enc::PG_UTF8 as c_int;

/// A value of type `text`, which is converted from and to the database's encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Text(pub String);

/// The text form of a `jsonb` argument.
pub struct JsonText(pub String);

impl_sql_translatable!(Text, "TEXT");
impl_sql_translatable!(JsonText, arg_only = "jsonb");

/// Raises an ordinary ERROR for bytes that have no equivalent in UTF-8.
///
/// # Safety
/// The text must be NUL-terminated, and a transaction must be open.
unsafe fn to_utf8(text: *const c_char) -> String {
    // SAFETY: as the caller promises. The result is the argument or a new NUL-terminated text.
    unsafe {
        let length = CStr::from_ptr(text).count_bytes() as c_int;
        CStr::from_ptr(pg_sys::pg_server_to_any(text, length, UTF8)).to_string_lossy().into_owned()
    }
}

/// Converts a text to the database's encoding, within a transaction. Raises an ERROR if that encoding lacks a character.
pub fn to_server(text: &str) -> CString {
    let utf8 = CString::new(text.replace('\0', "")).unwrap_or_default();
    // SAFETY: the argument and the result are NUL-terminated, and the result is copied.
    unsafe {
        CStr::from_ptr(pg_sys::pg_any_to_server(utf8.as_ptr(), utf8.count_bytes() as c_int, UTF8)).to_owned()
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl FromDatum for Text {
    unsafe fn from_polymorphic_datum(datum: pg_sys::Datum, is_null: bool, _: pg_sys::Oid) -> Option<Self> {
        // SAFETY: the caller passes a text.
        (!is_null).then(|| Text(unsafe { to_utf8(pg_sys::text_to_cstring(datum.cast_mut_ptr())) }))
    }
}

impl FromDatum for JsonText {
    unsafe fn from_polymorphic_datum(datum: pg_sys::Datum, is_null: bool, _: pg_sys::Oid) -> Option<Self> {
        (!is_null).then(|| {
            // SAFETY: the caller passes a jsonb, for which this is the output function.
            JsonText(unsafe { to_utf8(pg_sys::OidOutputFunctionCall(pg_sys::F_JSONB_OUT.into(), datum)) })
        })
    }
}

impl IntoDatum for Text {
    /// A text that the database's encoding cannot represent is returned with escapes, so that a report is never lost.
    fn into_datum(self) -> Option<pg_sys::Datum> {
        if self.is_ascii() {
            return self.0.into_datum();
        }
        // SAFETY: the text is NUL-terminated, and is copied. A failed conversion holds no resource.
        let convert = || Some(unsafe { pg_sys::cstring_to_text(to_server(&self).as_ptr()) }.into());
        let converted = PgTryBuilder::new(convert)
            .catch_when(PgSqlErrorCode::ERRCODE_UNTRANSLATABLE_CHARACTER, |_| None)
            .execute();
        let escape = |c: char| if c.is_ascii() { c.to_string() } else { c.escape_unicode().to_string() };
        converted.or_else(|| self.chars().map(escape).collect::<String>().into_datum())
    }

    fn type_oid() -> pg_sys::Oid {
        pg_sys::TEXTOID
    }
}

macro_rules! argument_from_datum {
    ($($type:ty),*) => {$(
        // SAFETY: `FromDatum` reads the SQL type that is declared above.
        unsafe impl<'fcx> ArgAbi<'fcx> for $type {
            unsafe fn unbox_arg_unchecked(arg: Arg<'_, 'fcx>) -> Self {
                // SAFETY: as above.
                unsafe { arg.unbox_arg_using_from_datum() }.expect("the caller has excluded null")
            }

            unsafe fn unbox_nullable_arg(arg: Arg<'_, 'fcx>) -> Nullable<Self> {
                // SAFETY: as above.
                unsafe { arg.unbox_arg_using_from_datum() }.into()
            }
        }
    )*};
}
argument_from_datum!(Text, JsonText);

// SAFETY: the value is a copy, and borrows nothing from the array.
unsafe impl UnboxDatum for Text {
    type As<'src> = Text;

    unsafe fn unbox<'src>(datum: Datum<'src>) -> Text
    where
        Self: 'src,
    {
        // SAFETY: the caller passes a text.
        unsafe { Text::from_datum(datum.sans_lifetime(), false) }.unwrap_or_default()
    }
}

// SAFETY: `IntoDatum` creates the SQL type that is declared above.
unsafe impl BoxRet for Text {
    unsafe fn box_into<'fcx>(self, call: &mut FcInfo<'fcx>) -> Datum<'fcx> {
        match self.into_datum() {
            // SAFETY: as above.
            Some(datum) => unsafe { call.return_raw_datum(datum) },
            None => call.return_null(),
        }
    }
}
