//! A safe interface to the parts of librdkafka that read one topic without a consumer group.
//!
//! The library is loaded at run time. The declarations follow its `rdkafka.h`, whose ABI is stable.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::path::PathBuf;
use std::process::Command;
use std::ptr::{null, null_mut};
use std::sync::{Arc, OnceLock};

use downpour_core::setting::Setting;
use downpour_features::{Error, Result};
use libloading::Library;
use parking_lot::Mutex;

const LIBRARY: &str =
    if cfg!(target_os = "macos") { "librdkafka.1.dylib" } else { "librdkafka.so.1" };
/// Prints the library in Python's `confluent-kafka` package, without importing the package.
const FIND_IN_PYTHON: &str = "import importlib.util as u, pathlib as p; \
    print(*p.Path(u.find_spec('confluent_kafka').origin).parents[1]\
    .glob('confluent_kafka*/**/librdkafka*'))";
const TIMEOUT_MS: c_int = 4000;

/// The time for [`Client::offsets`] that stands for the first retained offset.
pub(super) const EARLIEST: i64 = -2;
/// The time for [`Client::offsets`] that stands for the last stable offset.
pub(super) const LATEST: i64 = -1;

const CONSUMER: c_int = 1;
const EVENT_ERROR: c_int = 8;
const RESOURCE_TOPIC: c_int = 2;

const BAD_MESSAGE: c_int = -199;
const BAD_COMPRESSION: c_int = -198;
const PARTITION_EOF: c_int = -191;
const TIMED_OUT: c_int = -185;
const SSL: c_int = -181;
const NOT_IMPLEMENTED: c_int = -170;
const AUTHENTICATION: c_int = -169;
const UNSUPPORTED_FEATURE: c_int = -165;
const CORRUPT_MESSAGE: c_int = 2;
const UNKNOWN_TOPIC: c_int = 3;
const MESSAGE_TOO_LARGE: c_int = 10;
const INVALID_TOPIC: c_int = 17;
const TOPIC_AUTHORIZATION: c_int = 29;

/// A pointer to one of the library's opaque types.
type Handle = *mut c_void;
type Text = *const c_char;

#[repr(C)]
struct RawMessage {
    error: c_int,
    topic: Handle,
    partition: i32,
    payload: *const u8,
    length: usize,
    key: *const u8,
    key_length: usize,
    offset: i64,
}

#[repr(C)]
struct RawPartition {
    topic: Text,
    partition: i32,
    offset: i64,
    metadata: Handle,
    metadata_size: usize,
    opaque: Handle,
    error: c_int,
}

macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The library's functions, without the prefix `rd_kafka_`.
        #[allow(non_snake_case)]
        struct Api {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
            _library: Library,
        }

        impl Api {
            fn load() -> std::result::Result<Self, libloading::Error> {
                // SAFETY: The signatures are those of `rdkafka.h`, and the library stays loaded.
                unsafe {
                    let library = Library::new(find_library())?;
                    let find = |name: &str| library.get::<Handle>(name).map(|symbol| *symbol);
                    Ok(Self {
                        $($name: std::mem::transmute::<
                            Handle,
                            unsafe extern "C" fn($($argument),*) $(-> $result)?,
                        >(find(concat!("rd_kafka_", stringify!($name)))?),)*
                        _library: library,
                    })
                }
            }
        }
    };
}

functions! {
    conf_new() -> Handle;
    conf_destroy(Handle);
    conf_set(Handle, Text, Text, *mut c_char, usize) -> c_int;
    conf_set_events(Handle, c_int);
    conf_set_log_cb(Handle, unsafe extern "C" fn(Handle, c_int, Text, Text));
    new(c_int, Handle, *mut c_char, usize) -> Handle;
    destroy(Handle);
    err2str(c_int) -> Text;
    last_error() -> c_int;
    error_code(Handle) -> c_int;
    topic_new(Handle, Text, Handle) -> Handle;
    topic_destroy(Handle);
    queue_new(Handle) -> Handle;
    queue_get_main(Handle) -> Handle;
    queue_poll(Handle, c_int) -> Handle;
    queue_destroy(Handle);
    event_error(Handle) -> c_int;
    event_error_string(Handle) -> Text;
    event_destroy(Handle);
    AdminOptions_new(Handle, c_int) -> Handle;
    AdminOptions_set_request_timeout(Handle, c_int, *mut c_char, usize) -> c_int;
    AdminOptions_destroy(Handle);
    TopicCollection_of_topic_names(*const Text, usize) -> Handle;
    TopicCollection_destroy(Handle);
    DescribeTopics(Handle, Handle, Handle, Handle);
    DescribeTopics_result_topics(Handle, *mut usize) -> *const Handle;
    TopicDescription_error(Handle) -> Handle;
    TopicDescription_partitions(Handle, *mut usize) -> *const Handle;
    TopicDescription_topic_id(Handle) -> Handle;
    Uuid_base64str(Handle) -> Text;
    ConfigResource_new(c_int, Text) -> Handle;
    ConfigResource_destroy(Handle);
    ConfigResource_configs(Handle, *mut usize) -> *const Handle;
    DescribeConfigs(Handle, *const Handle, usize, Handle, Handle);
    DescribeConfigs_result_resources(Handle, *mut usize) -> *const Handle;
    ConfigEntry_name(Handle) -> Text;
    ConfigEntry_value(Handle) -> Text;
    topic_partition_list_new(c_int) -> Handle;
    topic_partition_list_add(Handle, Text, i32) -> *mut RawPartition;
    topic_partition_list_find(Handle, Text, i32) -> *const RawPartition;
    topic_partition_list_destroy(Handle);
    offsets_for_times(Handle, Handle, c_int) -> c_int;
    consume_start(Handle, i32, i64) -> c_int;
    consume_stop(Handle, i32) -> c_int;
    consume(Handle, i32, c_int) -> Handle;
    message_timestamp(Handle, *mut c_int) -> i64;
    message_headers(Handle, *mut Handle) -> c_int;
    header_get_last(Handle, Text, *mut *const u8, *mut usize) -> c_int;
    message_destroy(Handle);
}

fn find_library() -> PathBuf {
    if let Some(path) = std::env::var_os("DOWNPOUR_LIBRDKAFKA").filter(|path| !path.is_empty()) {
        return path.into();
    }
    // Python would import from the working directory.
    let output = Command::new("python3").args(["-c", FIND_IN_PYTHON]).current_dir("/").output();
    let path = output.map(|output| PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()));
    // A bare name leaves the search to the system's loader.
    path.ok().filter(|path| path.is_file()).unwrap_or_else(|| LIBRARY.into())
}

fn api(path: &str) -> Result<&'static Api> {
    static API: OnceLock<std::result::Result<Api, libloading::Error>> = OnceLock::new();
    API.get_or_init(Api::load).as_ref().map_err(|error| {
        let cause = std::error::Error::source(error).unwrap_or(error);
        let reason = format!(
            "cannot load librdkafka 2.3 or later ({cause}); run `pip install confluent-kafka`, or \
             set DOWNPOUR_LIBRDKAFKA to the path of {LIBRARY}"
        );
        Error::file(path, reason)
    })
}

/// An object of the library, or null, with the function that destroys it.
struct Owned(Handle, unsafe extern "C" fn(Handle));

impl Drop for Owned {
    fn drop(&mut self) {
        if !self.0.is_null() {
            // SAFETY: This value is the object's only owner.
            unsafe { (self.1)(self.0) }
        }
    }
}

/// # Safety
/// `pointer` must be null or a C string.
unsafe fn text(pointer: Text) -> String {
    if pointer.is_null() {
        return String::new();
    }
    // SAFETY: The caller guarantees it.
    unsafe { CStr::from_ptr(pointer) }.to_string_lossy().into_owned()
}

/// # Safety
/// `getter` must apply to `object`, which must outlive the result.
unsafe fn items<'a>(
    getter: unsafe extern "C" fn(Handle, *mut usize) -> *const Handle,
    object: Handle,
) -> &'a [Handle] {
    let mut count = 0;
    // SAFETY: The getter returns an array of `count` items that belongs to the object.
    unsafe {
        let first = getter(object, &raw mut count);
        if count == 0 { &[] } else { std::slice::from_raw_parts(first, count) }
    }
}

/// Replaces the library's logger, which prints every failed attempt to connect.
unsafe extern "C" fn log(_client: Handle, _level: c_int, _facility: Text, line: Text) {
    // SAFETY: The library passes a C string.
    let line = unsafe { text(line) };
    tracing::debug!("librdkafka: {line}");
}

/// The connections to the brokers of one topic.
pub(super) struct Client {
    api: &'static Api,
    path: String,
    name: CString,
    /// Why a connection last failed. The library does not report the same cause twice in a row.
    last_failure: Mutex<String>,
    // The fields are dropped in this order, which the library requires.
    topic: Owned,
    errors: Owned,
    handle: Owned,
}

// SAFETY: The library's clients, topics and queues are thread-safe.
unsafe impl Send for Client {}
// SAFETY: As above.
unsafe impl Sync for Client {}

impl Client {
    /// Creates a client without waiting for a connection. Errors call the topic `path`.
    pub(super) fn new(
        path: &str,
        topic: &str,
        properties: &BTreeMap<String, String>,
    ) -> Result<Self> {
        let api = api(path)?;
        let c_string = |text: &str| CString::new(text).map_err(|error| Error::file(path, error));
        let invalid = |cause: String| {
            Error::file(path, format!("{cause}; check {}", Setting::KafkaProperties))
        };
        let name = c_string(topic)?;
        let mut cause = [0; 512];
        // SAFETY: The library copies the strings, and terminates what it writes to `cause`.
        unsafe {
            let config = Owned((api.conf_new)(), api.conf_destroy);
            for (key, value) in properties {
                let pair = [c_string(key)?, c_string(value)?];
                let [c_key, c_value] = pair.each_ref().map(|text| text.as_ptr());
                if (api.conf_set)(config.0, c_key, c_value, cause.as_mut_ptr(), cause.len()) != 0 {
                    // The library quotes a value that it rejects, which may be a misplaced secret.
                    let cause = text(cause.as_ptr()).replace(&format!(" \"{value}\""), "");
                    return Err(invalid(cause));
                }
            }
            (api.conf_set_events)(config.0, EVENT_ERROR);
            (api.conf_set_log_cb)(config.0, log);
            let handle = (api.new)(CONSUMER, config.0, cause.as_mut_ptr(), cause.len());
            if handle.is_null() {
                return Err(invalid(text(cause.as_ptr())));
            }
            // The client now owns the configuration.
            std::mem::forget(config);
            let client = Self {
                topic: Owned((api.topic_new)(handle, name.as_ptr(), null_mut()), api.topic_destroy),
                errors: Owned((api.queue_get_main)(handle), api.queue_destroy),
                handle: Owned(handle, api.destroy),
                last_failure: Mutex::default(),
                path: path.into(),
                name,
                api,
            };
            if client.topic.0.is_null() { Err(client.error(INVALID_TOPIC)) } else { Ok(client) }
        }
    }

    /// Takes the reports of failed connections, and returns one that waiting does not fix, if any.
    fn take_refusal(&self) -> Option<String> {
        let api = self.api;
        let mut refusal = None;
        loop {
            // SAFETY: The event is used only if there is one.
            let (code, cause) = unsafe {
                let event = Owned((api.queue_poll)(self.errors.0, 0), api.event_destroy);
                if event.0.is_null() {
                    return refusal;
                }
                ((api.event_error)(event.0), text((api.event_error_string)(event.0)))
            };
            match code {
                AUTHENTICATION if is_refusal(&cause) => refusal = Some(cause),
                SSL if cause.contains("certificate") => refusal = Some(cause),
                _ if cause.contains("brokers are down") => {}
                _ => *self.last_failure.lock() = format!("; {cause}"),
            }
        }
    }

    fn error(&self, code: c_int) -> Error {
        let properties = Setting::KafkaProperties;
        // SAFETY: The function returns a C string for every code.
        let cause = unsafe { text((self.api.err2str)(code)) };
        let reason = match (self.take_refusal(), code) {
            (Some(cause), _) => format!("authentication failed ({cause}); check {properties}"),
            (_, TOPIC_AUTHORIZATION) => {
                "access is denied; allow this user to describe and read the topic".into()
            }
            (_, INVALID_TOPIC) => "this is not a valid name for a topic".into(),
            (
                _,
                BAD_MESSAGE | BAD_COMPRESSION | CORRUPT_MESSAGE | MESSAGE_TOO_LARGE
                | NOT_IMPLEMENTED | UNSUPPORTED_FEATURE,
            ) => format!("cannot read the topic ({cause}); check the brokers' logs and versions"),
            _ => {
                let reason = format!(
                    "the brokers do not answer ({cause}{}); check that they are running, their \
                     addresses, and `security.protocol` in {properties}",
                    self.last_failure.lock()
                );
                return Error::Unavailable { path: self.path.clone(), reason };
            }
        };
        Error::file(&self.path, reason)
    }

    fn check(&self, code: c_int) -> Result<()> {
        if code == 0 { Ok(()) } else { Err(self.error(code)) }
    }

    /// Calls `send` with the options and the queue of an admin request, and returns its result.
    fn request(&self, send: &dyn Fn(Handle, Handle)) -> Result<Owned> {
        let api = self.api;
        let mut cause = [0; 128];
        // SAFETY: The library copies the options, and counts the references to the queue.
        unsafe {
            let queue = Owned((api.queue_new)(self.handle.0), api.queue_destroy);
            let options = Owned((api.AdminOptions_new)(self.handle.0, 0), api.AdminOptions_destroy);
            let set_timeout = api.AdminOptions_set_request_timeout;
            self.check(set_timeout(options.0, TIMEOUT_MS, cause.as_mut_ptr(), cause.len()))?;
            send(options.0, queue.0);
            let event = Owned((api.queue_poll)(queue.0, 2 * TIMEOUT_MS), api.event_destroy);
            self.check(if event.0.is_null() { TIMED_OUT } else { (api.event_error)(event.0) })?;
            // Earlier failures are over.
            self.take_refusal();
            self.last_failure.lock().clear();
            Ok(event)
        }
    }

    /// Returns the topic's ID and its number of partitions, or `None` if it does not exist.
    pub(super) fn describe(&self) -> Result<Option<(String, usize)>> {
        let api = self.api;
        // SAFETY: The description belongs to `result`, which outlives its uses.
        unsafe {
            let names = (api.TopicCollection_of_topic_names)(&self.name.as_ptr(), 1);
            let names = Owned(names, api.TopicCollection_destroy);
            let result = self.request(&|options, queue| {
                (api.DescribeTopics)(self.handle.0, names.0, options, queue);
            })?;
            let &[topic] = items(api.DescribeTopics_result_topics, result.0) else {
                return Ok(None);
            };
            match (api.error_code)((api.TopicDescription_error)(topic)) {
                UNKNOWN_TOPIC => return Ok(None),
                code => self.check(code)?,
            }
            let id = text((api.Uuid_base64str)((api.TopicDescription_topic_id)(topic)));
            Ok(Some((id, items(api.TopicDescription_partitions, topic).len())))
        }
    }

    /// Returns a setting of the topic, if the brokers tell it to this user.
    pub(super) fn topic_setting(&self, name: &str) -> Option<String> {
        let api = self.api;
        // SAFETY: The entries belong to `result`, which outlives their uses.
        unsafe {
            let topic = (api.ConfigResource_new)(RESOURCE_TOPIC, self.name.as_ptr());
            let topic = Owned(topic, api.ConfigResource_destroy);
            let send = |options, queue| {
                (api.DescribeConfigs)(self.handle.0, &topic.0, 1, options, queue);
            };
            let result = self.request(&send).ok()?;
            let resource = items(api.DescribeConfigs_result_resources, result.0).first()?;
            let mut entries = items(api.ConfigResource_configs, *resource).iter();
            let entry = entries.find(|entry| text((api.ConfigEntry_name)(**entry)) == name)?;
            Some(text((api.ConfigEntry_value)(*entry)))
        }
    }

    /// Returns each partition's first offset at or after a time, or -1 if it has none.
    pub(super) fn offsets(&self, partitions: usize, time_ms: i64) -> Result<Vec<i64>> {
        let api = self.api;
        let name = self.name.as_ptr();
        let mut offsets = Vec::new();
        // SAFETY: The list has every partition that is looked up, and outlives the references.
        unsafe {
            let list = Owned((api.topic_partition_list_new)(0), api.topic_partition_list_destroy);
            for partition in 0..partitions as i32 {
                (*(api.topic_partition_list_add)(list.0, name, partition)).offset = time_ms;
            }
            self.check((api.offsets_for_times)(self.handle.0, list.0, TIMEOUT_MS))?;
            for partition in 0..partitions as i32 {
                let found = &*(api.topic_partition_list_find)(list.0, name, partition);
                // A partition without a leader is not asked, and keeps the time as its offset.
                self.check(if found.offset == time_ms { TIMED_OUT } else { found.error })?;
                offsets.push(found.offset);
            }
        }
        Ok(offsets)
    }
}

/// Fetches one partition in the background. A client can have one for each partition.
pub(super) struct Fetcher {
    client: Arc<Client>,
    partition: i32,
}

/// What a [`Fetcher`] has received.
pub(super) enum Fetched<'a> {
    Record(Record<'a>),
    /// The partition had no more committed records before this offset.
    End(i64),
}

impl Fetcher {
    pub(super) fn start(client: Arc<Client>, partition: usize, offset: i64) -> Result<Self> {
        let partition = partition as i32;
        // SAFETY: The topic lives as long as the client.
        unsafe {
            if (client.api.consume_start)(client.topic.0, partition, offset) != 0 {
                return Err(client.error((client.api.last_error)()));
            }
        }
        Ok(Self { client, partition })
    }

    /// Waits a few seconds for the next record or the end of the partition.
    pub(super) fn next(&self) -> Result<Fetched<'_>> {
        let client = &*self.client;
        // SAFETY: The topic lives as long as the client.
        let message = unsafe { (client.api.consume)(client.topic.0, self.partition, TIMEOUT_MS) };
        if message.is_null() {
            return Err(client.error(TIMED_OUT));
        }
        let record = Record { message: Owned(message, client.api.message_destroy), client };
        let fetched = match record.raw().error {
            0 => Fetched::Record(record),
            PARTITION_EOF => Fetched::End(record.offset()),
            code => return Err(client.error(code)),
        };
        // An old report must not turn a later timeout into a refusal.
        client.take_refusal();
        Ok(fetched)
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        // SAFETY: The partition was started, and the topic lives as long as the client.
        unsafe { (self.client.api.consume_stop)(self.client.topic.0, self.partition) };
    }
}

/// A record in the library's fetch buffer.
pub(super) struct Record<'a> {
    message: Owned,
    client: &'a Client,
}

impl Record<'_> {
    fn raw(&self) -> &RawMessage {
        // SAFETY: The message is not null, and starts with these fields.
        unsafe { &*self.message.0.cast() }
    }

    pub(super) fn offset(&self) -> i64 {
        self.raw().offset
    }

    /// Returns `None` for a tombstone.
    pub(super) fn value(&self) -> Option<&[u8]> {
        let RawMessage { payload, length, .. } = *self.raw();
        // SAFETY: The payload lives as long as the message.
        (!payload.is_null()).then(|| unsafe { std::slice::from_raw_parts(payload, length) })
    }

    /// Returns 0 if the record has no timestamp.
    pub(super) fn timestamp_ms(&self) -> u64 {
        // SAFETY: The second argument is optional.
        unsafe { (self.client.api.message_timestamp)(self.message.0, null_mut()) }.max(0) as u64
    }

    pub(super) fn header(&self, name: &CStr) -> Option<&[u8]> {
        let api = self.client.api;
        let mut headers = null_mut();
        let mut value = null();
        let mut length = 0;
        // SAFETY: The headers and their values live as long as the message.
        unsafe {
            if (api.message_headers)(self.message.0, &raw mut headers) == 0 {
                (api.header_get_last)(headers, name.as_ptr(), &raw mut value, &raw mut length);
            }
            (!value.is_null()).then(|| std::slice::from_raw_parts(value, length))
        }
    }
}

/// Returns false for the errors of authentication that are outages. librdkafka has one code for
/// all.
fn is_refusal(cause: &str) -> bool {
    // The report has only the body of the provider's answer. These are the errors of RFC 6749 5.2,
    // and the words of other pages with the status 401 or 403.
    const REFUSALS: [&str; 7] = [
        "invalid_",
        "unsupported_grant_type",
        "access_denied",
        "unauthorized",
        "forbidden",
        "bad request",
        "certificate",
    ];
    match cause.to_lowercase().split_once("failed to acquire sasl oauthbearer token") {
        Some((_, answer)) => REFUSALS.iter().any(|word| answer.contains(word)),
        // A broker may stop during a handshake.
        None => !(cause.contains("transport failure") || cause.contains("Timed out")),
    }
}
