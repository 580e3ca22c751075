//! The console's cookies. All state between two requests is in them, so any gateway can answer the next one.

use axum::http::HeaderMap;
use axum::http::header::{COOKIE, HeaderName, SET_COOKIE};

/// The longest notice, in bytes. Encoding may triple it, and a cookie holds 4 KiB.
const MAX_NOTICE_BYTES: usize = 1200;

/// The result of the last change, for the next page.
pub(crate) type Notice = Result<String, String>;
pub(crate) type SetCookie = [(HeaderName, String); 1];

/// What a cookie holds.
#[derive(Clone, Copy)]
pub(crate) enum Cookie<'a> {
    Session,
    /// The CSRF token before there is a session.
    Csrf,
    Notice,
    /// A sign-in with the identity provider, by its `state`. Several tabs may each have one.
    Attempt(&'a str),
}

pub(crate) struct Cookies {
    /// Browsers share cookies between ports, so this tells the consoles of one host apart.
    pub(crate) prefix: String,
    pub(crate) is_secure: bool,
}

impl Cookies {
    pub(crate) fn read(&self, headers: &HeaderMap, cookie: Cookie<'_>) -> Option<String> {
        let name = self.name(cookie);
        let lines = headers.get_all(COOKIE).iter().filter_map(|header| header.to_str().ok());
        let mut all = lines.flat_map(|line| line.split(';')).filter_map(|cookie| cookie.trim().split_once('='));

        let (_, value) = all.find(|(other, _)| *other == name)?;
        Some(urlencoding::decode(value).ok()?.into_owned())
    }

    pub(crate) fn set(&self, cookie: Cookie<'_>, value: &str) -> SetCookie {
        let lifetime = match cookie {
            Cookie::Session | Cookie::Csrf => "",
            Cookie::Notice => "; Max-Age=60",
            Cookie::Attempt(_) => "; Max-Age=900",
        };
        self.header(cookie, value, lifetime)
    }

    pub(crate) fn clear(&self, cookie: Cookie<'_>) -> SetCookie {
        self.header(cookie, "", "; Max-Age=0")
    }

    pub(crate) fn read_notice(&self, headers: &HeaderMap) -> Option<Notice> {
        match self.read(headers, Cookie::Notice)?.split_once(':')? {
            ("done", text) => Some(Ok(text.into())),
            (_, text) => Some(Err(text.into())),
        }
    }

    pub(crate) fn set_notice(&self, notice: Notice) -> SetCookie {
        let text = notice.map_or_else(|text| format!("failed:{text}"), |text| format!("done:{text}"));
        self.set(Cookie::Notice, &text[..text.floor_char_boundary(MAX_NOTICE_BYTES)])
    }

    fn name(&self, cookie: Cookie<'_>) -> String {
        let prefix = &self.prefix;
        match cookie {
            Cookie::Session => prefix.clone(),
            Cookie::Csrf => format!("{prefix}-csrf"),
            Cookie::Notice => format!("{prefix}-notice"),
            Cookie::Attempt(state) => format!("{prefix}-attempt-{}", urlencoding::encode(state)),
        }
    }

    fn header(&self, cookie: Cookie<'_>, value: &str, lifetime: &str) -> SetCookie {
        let path = if matches!(cookie, Cookie::Attempt(_)) { crate::sso::CALLBACK } else { "/" };
        let secure = if self.is_secure { "; Secure" } else { "" };
        let pair = format!("{}={}", self.name(cookie), urlencoding::encode(value));
        [(SET_COOKIE, format!("{pair}; Path={path}; HttpOnly; SameSite=Lax{lifetime}{secure}"))]
    }
}
