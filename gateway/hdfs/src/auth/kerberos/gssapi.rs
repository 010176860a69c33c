//! Safe wrappers for the system's GSSAPI (RFC 2744). It is loaded on first use, so only gateways with a keytab need it.
//!
//! Calls other than wrapping and unwrapping read files, and block. Errors are the library's own texts.

use libloading::Library;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::LazyLock;

type Result<T> = std::result::Result<T, String>;
type Raw = *mut c_void;

const LIBRARY: &str = "libgssapi_krb5.so.2";

const ACCEPT_ONLY: c_int = 2;
const INDEFINITE: u32 = u32::MAX;

const KERBEROS: &[u8] = b"\x2a\x86\x48\x86\xf7\x12\x01\x02\x02";
/// The identifier that Windows uses for the same mechanism.
const KERBEROS_OF_WINDOWS: &[u8] = b"\x2a\x86\x48\x82\xf7\x12\x01\x02\x02";
const PRINCIPAL_NAME: &[u8] = b"\x2a\x86\x48\x86\xf7\x12\x01\x02\x02\x01";

#[repr(C)]
struct Buffer(usize, *const u8);

#[repr(C)]
struct Oid(u32, *const u8);

/// Pairs of a key and a value.
#[repr(C)]
struct Store(u32, *const [*const c_char; 2]);

fn buffer(bytes: &[u8]) -> Buffer {
    Buffer(bytes.len(), bytes.as_ptr())
}

fn oid(bytes: &'static [u8]) -> Oid {
    Oid(bytes.len() as u32, bytes.as_ptr())
}

/// Declares the functions. Each also takes the minor status first, and returns the major one.
macro_rules! functions {
    ($($name:ident($($parameter:ty),*);)*) => {
        struct Api {
            $($name: unsafe extern "C" fn(&mut u32, $($parameter),*) -> u32,)*
            _library: Library,
        }

        fn load() -> std::result::Result<Api, libloading::Error> {
            // SAFETY: The signatures are those of gssapi.h and gssapi_ext.h, and the library outlives the pointers.
            unsafe {
                let library = Library::new(LIBRARY)?;
                Ok(Api { $($name: *library.get(stringify!($name).as_bytes())?,)* _library: library })
            }
        }
    };
}

functions! {
    gss_import_name(&Buffer, &Oid, &mut Raw);
    gss_display_name(Raw, &mut Buffer, Raw);
    gss_acquire_cred_from(Raw, u32, Raw, c_int, &Store, &mut Raw, Raw, Raw);
    gss_accept_sec_context(&mut Raw, Raw, &Buffer, Raw, &mut Raw, &mut *const Oid, &mut Buffer, Raw, Raw, Raw);
    gss_wrap(Raw, c_int, u32, &Buffer, &mut c_int, &mut Buffer);
    gss_unwrap(Raw, &Buffer, &mut Buffer, &mut c_int, Raw);
    gss_display_status(u32, c_int, Raw, &mut u32, &mut Buffer);
    gss_release_buffer(&mut Buffer);
    gss_release_name(&mut Raw);
    gss_release_cred(&mut Raw);
    gss_delete_sec_context(&mut Raw, Raw);
}

fn api() -> Result<&'static Api> {
    static API: LazyLock<Result<Api>> = LazyLock::new(|| {
        load().map_err(|error| {
            format!("{error}: install MIT Kerberos (libgssapi-krb5-2 or krb5-libs)")
        })
    });
    API.as_ref().map_err(String::clone)
}

/// Calls a function that may fill a buffer. Returns both statuses and the contents.
fn invoke(api: &Api, function: impl FnOnce(&mut u32, &mut Buffer) -> u32) -> (u32, u32, Vec<u8>) {
    let mut minor = 0;
    let mut out = Buffer(0, null());
    let mut bytes = Vec::new();
    let major = function(&mut minor, &mut out);
    if !out.1.is_null() {
        // SAFETY: The library has allocated the buffer with this length, and it is released once.
        unsafe {
            bytes = std::slice::from_raw_parts(out.1, out.0).to_vec();
            (api.gss_release_buffer)(&mut 0, &mut out);
        }
    }
    (major, minor, bytes)
}

/// Like [`invoke`]. Every status but success is an error, including those for a replayed or reordered message.
fn call(function: impl FnOnce(&Api, &mut u32, &mut Buffer) -> u32) -> Result<Vec<u8>> {
    let api = api()?;
    let describe = |status, kind| {
        // SAFETY: The mechanism is optional, and all other pointers are references.
        let (.., text) = invoke(api, |minor, out| unsafe {
            (api.gss_display_status)(minor, status, kind, null_mut(), &mut 0, out)
        });
        String::from_utf8_lossy(&text).into_owned()
    };
    match invoke(api, |minor, out| function(api, minor, out)) {
        (0, _, bytes) => Ok(bytes),
        (major, 0, _) => Err(describe(major, 1)),
        (major, minor, _) => Err(format!("{} ({})", describe(minor, 2), describe(major, 1))),
    }
}

/// Declares an owned handle, which may be null.
macro_rules! handle {
    ($name:ident, $release:ident $(, $rest:expr)?) => {
        pub(super) struct $name(Raw);

        // SAFETY: A handle is not tied to a thread, and only its owner uses it.
        unsafe impl Send for $name {}

        impl Drop for $name {
            fn drop(&mut self) {
                if let (Ok(api), false) = (api(), self.0.is_null()) {
                    // SAFETY: The handle is valid, and is not used again.
                    unsafe { (api.$release)(&mut 0, &mut self.0 $(, $rest)?) };
                }
            }
        }
    };
}

handle!(Name, gss_release_name);
handle!(Credentials, gss_release_cred);
handle!(Context, gss_delete_sec_context, null_mut());

impl Name {
    fn parse(principal: &str) -> Result<Name> {
        let mut name = Name(null_mut());
        let text = buffer(principal.as_bytes());
        // SAFETY: The text outlives the call.
        call(|api, minor, _| unsafe {
            (api.gss_import_name)(minor, &text, &oid(PRINCIPAL_NAME), &mut name.0)
        })?;
        Ok(name)
    }
}

impl Credentials {
    /// The keys of one principal in a keytab, or of all.
    pub fn acquire(keytab: &CStr, principal: Option<&str>) -> Result<Credentials> {
        let name = principal.map_or(Ok(Name(null_mut())), Name::parse)?;
        let mut credentials = Credentials(null_mut());
        let entry = [c"keytab".as_ptr(), keytab.as_ptr()];
        // SAFETY: The store's strings outlive the call, and the null arguments are optional.
        call(|api, minor, _| unsafe {
            (api.gss_acquire_cred_from)(
                minor,
                name.0,
                INDEFINITE,
                null_mut(),
                ACCEPT_ONLY,
                &Store(1, &entry),
                &mut credentials.0,
                null_mut(),
                null_mut(),
            )
        })?;
        Ok(credentials)
    }

    /// Verifies a Kerberos ticket, alone or in SPNEGO. Also returns the client's principal, and the reply for it.
    pub fn accept(&self, token: &[u8]) -> Result<(Context, String, Vec<u8>)> {
        let mut context = Context(null_mut());
        let mut client = Name(null_mut());
        let mut mechanism = null();
        // SAFETY: The credentials are valid, the token outlives the call, and the null arguments are optional.
        let reply = call(|api, minor, out| unsafe {
            (api.gss_accept_sec_context)(
                minor,
                &mut context.0,
                self.0,
                &buffer(token),
                null_mut(),
                &mut client.0,
                &mut mechanism,
                out,
                null_mut(),
                null_mut(),
                null_mut(),
            )
        })?;
        // SAFETY: The identifier is null or in the library's static storage.
        let mechanism = unsafe {
            mechanism
                .as_ref()
                .map(|oid| std::slice::from_raw_parts(oid.1, oid.0 as usize))
        };
        if !matches!(mechanism, Some(KERBEROS | KERBEROS_OF_WINDOWS)) {
            return Err("the client chose a mechanism other than Kerberos".to_owned());
        }
        // SAFETY: A completed context has a client.
        let name = call(|api, minor, out| unsafe {
            (api.gss_display_name)(minor, client.0, out, null_mut())
        })?;
        Ok((
            context,
            String::from_utf8(name).map_err(|error| error.to_string())?,
            reply,
        ))
    }
}

impl Context {
    pub fn wrap(&mut self, message: &[u8], encrypt: bool) -> Result<Vec<u8>> {
        let mut encrypted = 0;
        // SAFETY: The context is established, and the message outlives the call.
        let wrapped = call(|api, minor, out| unsafe {
            (api.gss_wrap)(
                minor,
                self.0,
                encrypt.into(),
                0,
                &buffer(message),
                &mut encrypted,
                out,
            )
        })?;
        check_encrypted(encrypt, encrypted).map(|()| wrapped)
    }

    pub fn unwrap(&mut self, wrapped: &[u8], must_be_encrypted: bool) -> Result<Vec<u8>> {
        // The library may rotate the token in place.
        let mut copy = wrapped.to_vec();
        let mut encrypted = 0;
        let token = Buffer(copy.len(), copy.as_mut_ptr());
        // SAFETY: The context is established, and the copy outlives the call.
        let message = call(|api, minor, out| unsafe {
            (api.gss_unwrap)(minor, self.0, &token, out, &mut encrypted, null_mut())
        })?;
        check_encrypted(must_be_encrypted, encrypted).map(|()| message)
    }
}

fn check_encrypted(is_required: bool, encrypted: c_int) -> Result<()> {
    if is_required && encrypted == 0 {
        Err("a message is not encrypted, although privacy was negotiated".to_owned())
    } else {
        Ok(())
    }
}
