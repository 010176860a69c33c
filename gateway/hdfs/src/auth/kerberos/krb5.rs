//! Safe wrappers for the parts of MIT's libkrb5 that read `krb5.conf`. GSSAPI reports a broken rule as no match.

use libloading::Library;
use std::ffi::{CStr, CString, c_char, c_int, c_long, c_void};
use std::ptr::{null, null_mut};
use std::sync::LazyLock;

type Result<T> = std::result::Result<T, String>;
type Raw = *mut c_void;
type Text = *const c_char;

const LIBRARY: &str = "libkrb5.so.3";

const KRB5_CONFIG_BADFORMAT: i32 = -1_765_328_248;
const KRB5_LNAME_NOTRANS: i32 = -1_765_328_208;
const PROF_NO_SECTION: i32 = -1_429_577_726;
const PROF_NO_RELATION: i32 = -1_429_577_725;

macro_rules! functions {
    ($($name:ident($($parameter:ty),*) $(-> $result:ty)?;)*) => {
        struct Api {
            $($name: unsafe extern "C" fn($($parameter),*) $(-> $result)?,)*
            _library: Library,
        }

        fn load() -> std::result::Result<Api, libloading::Error> {
            // SAFETY: The signatures are those of krb5.h and profile.h, and the library outlives the pointers.
            unsafe {
                let library = Library::new(LIBRARY)?;
                Ok(Api { $($name: *library.get(stringify!($name).as_bytes())?,)* _library: library })
            }
        }
    };
}

functions! {
    krb5_init_context(&mut Raw) -> i32;
    krb5_free_context(Raw);
    krb5_get_error_message(Raw, i32) -> Text;
    krb5_free_error_message(Raw, Text);
    krb5_get_default_realm(Raw, &mut Text) -> i32;
    krb5_free_default_realm(Raw, Text);
    krb5_set_default_realm(Raw, Text) -> i32;
    krb5_parse_name(Raw, Text, &mut Raw) -> i32;
    krb5_free_principal(Raw, Raw);
    krb5_aname_to_localname(Raw, Raw, c_int, *mut c_char) -> i32;
    krb5_get_profile(Raw, &mut Raw) -> i32;
    profile_get_values(Raw, *const Text, &mut *const Text) -> c_long;
    profile_free_list(*const Text);
    profile_release(Raw);
}

/// The library's answer for a principal.
pub(super) enum Mapped {
    User(String),
    NoMatch,
    /// The library cannot parse the first rule that matches.
    UnknownSyntax,
}

/// A library context, with the current contents of `krb5.conf`.
pub(super) struct Settings {
    api: &'static Api,
    context: Raw,
}

fn c_string(text: &str) -> Result<CString> {
    CString::new(text).map_err(|error| error.to_string())
}

/// # Safety
/// `text` points to a string that ends with a NUL.
unsafe fn copy(text: Text) -> String {
    // SAFETY: The caller guarantees it.
    let text = unsafe { CStr::from_ptr(text) };
    text.to_string_lossy().into_owned()
}

impl Settings {
    pub fn read() -> Result<Settings> {
        static API: LazyLock<Result<Api>> =
            LazyLock::new(|| load().map_err(|error| error.to_string()));
        let api = API.as_ref().map_err(String::clone)?;
        let mut context = null_mut();
        // SAFETY: The argument is a reference.
        let code = unsafe { (api.krb5_init_context)(&mut context) };
        let settings = Settings { api, context };
        settings.check(code).map(|()| settings)
    }

    fn check(&self, code: i32) -> Result<()> {
        if code == 0 {
            return Ok(());
        }
        // SAFETY: The context may be null. The message never is, and is released once.
        unsafe {
            let message = (self.api.krb5_get_error_message)(self.context, code);
            let text = copy(message);
            (self.api.krb5_free_error_message)(self.context, message);
            Err(text)
        }
    }

    pub fn default_realm(&self) -> Option<String> {
        let mut realm = null();
        // SAFETY: The context is valid. The realm is set on success, and is released once.
        unsafe {
            ((self.api.krb5_get_default_realm)(self.context, &mut realm) == 0).then(|| {
                let text = copy(realm);
                (self.api.krb5_free_default_realm)(self.context, realm);
                text
            })
        }
    }

    /// Returns the values of a setting, which is named by its section, its subsections and its key.
    pub fn values(&self, path: &[&str]) -> Result<Vec<String>> {
        let path: Vec<_> = path.iter().copied().map(c_string).collect::<Result<_>>()?;
        let names: Vec<_> = path
            .iter()
            .map(|name| name.as_ptr())
            .chain([null()])
            .collect();
        let mut profile = null_mut();
        let mut list = null();
        let mut values = Vec::new();
        // SAFETY: The context is valid, both lists end with null, and each result is released once.
        unsafe {
            self.check((self.api.krb5_get_profile)(self.context, &mut profile))?;
            let code = (self.api.profile_get_values)(profile, names.as_ptr(), &mut list) as i32;
            (self.api.profile_release)(profile);
            if matches!(code, PROF_NO_SECTION | PROF_NO_RELATION) {
                return Ok(values);
            }
            self.check(code)?;
            while !(*list.add(values.len())).is_null() {
                values.push(copy(*list.add(values.len())));
            }
            (self.api.profile_free_list)(list);
        }
        Ok(values)
    }

    /// Applies the plugins, and then `auth_to_local_names` and `auth_to_local` of `realm`, which becomes the default.
    pub fn map(&mut self, realm: &str, principal: &str) -> Result<Mapped> {
        let (realm, principal) = (c_string(realm)?, c_string(principal)?);
        let api = self.api;
        let context = self.context;
        let mut parsed = null_mut();
        let mut name = [0; 1_024];
        // SAFETY: The context and the strings are valid, and the name ends with a NUL within its length.
        unsafe {
            self.check((api.krb5_set_default_realm)(context, realm.as_ptr()))?;
            self.check((api.krb5_parse_name)(
                context,
                principal.as_ptr(),
                &mut parsed,
            ))?;
            let len = name.len() as c_int;
            let code = (api.krb5_aname_to_localname)(context, parsed, len, name.as_mut_ptr());
            (api.krb5_free_principal)(context, parsed);
            match code {
                KRB5_LNAME_NOTRANS => Ok(Mapped::NoMatch),
                KRB5_CONFIG_BADFORMAT => Ok(Mapped::UnknownSyntax),
                _ => self.check(code).map(|()| Mapped::User(copy(name.as_ptr()))),
            }
        }
    }
}

impl Drop for Settings {
    fn drop(&mut self) {
        // SAFETY: The context is valid or null, and is not used again.
        unsafe { (self.api.krb5_free_context)(self.context) };
    }
}
