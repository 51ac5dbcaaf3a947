//! The error that a client receives.

use http::StatusCode;

/// An HTTP status, which `grpc` translates, and a message.
#[derive(Clone, Debug)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// The input at fault, which the message names too.
    pub(crate) input: Option<Box<str>>,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    #[cold]
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), input: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn internal(error: impl ToString) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }

    /// Attributes the error to the input `name`.
    pub(crate) fn in_input(self, name: &str) -> Self {
        let name = quote(name);
        let message = format!("input {name}: {}", self.message);
        Self { message, input: Some(name.into()), ..self }
    }
}

impl From<downpour_predict::Error> for Error {
    fn from(error: downpour_predict::Error) -> Self {
        let status = match error {
            downpour_predict::Error::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            _ if error.is_bad_input() => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

/// Quotes a client's text for a message. Long text is cut, because gRPC sends messages as headers.
pub(crate) fn quote(text: &str) -> String {
    const CHARS_MAX: usize = 100;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}
