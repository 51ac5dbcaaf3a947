//! Linux AIO; see `io_submit(2)`. The default seccomp profiles of containers refuse `io_uring`.

use std::cell::RefCell;
use std::io;
use std::os::fd::AsRawFd as _;

use libc::{SYS_io_destroy, SYS_io_getevents, SYS_io_setup, SYS_io_submit, c_long, c_ulong};

use crate::Read;
use crate::reads::read_on_threads;

/// The number of reads of one thread that can be in flight.
const DEPTH: usize = 128;
const IOCB_CMD_PREAD: u16 = 0;

thread_local! {
    /// Destroying a context takes tens of milliseconds, so each thread keeps one.
    static CONTEXT: RefCell<Option<Context>> = const { RefCell::new(None) };
}

/// The kernel's `io_event`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Event {
    index: u64,
    request: u64,
    result: i64,
    secondary_result: i64,
}

struct Context {
    id: c_ulong,
    /// A forked process does not inherit the context.
    process: u32,
}

impl Context {
    /// Returns `None` if the system has no AIO, or has reached `fs.aio-max-nr`.
    fn new() -> Option<Self> {
        let mut id: c_ulong = 0;
        // SAFETY: `id` is valid for writes.
        let status = unsafe { libc::syscall(SYS_io_setup, DEPTH as c_long, &raw mut id) };
        (status == 0).then(|| Self { id, process: std::process::id() })
    }

    /// Starts the first few of `requests`, and returns their number.
    ///
    /// # Safety
    /// The buffers must stay valid until their events arrive or the context is dropped.
    unsafe fn submit(&self, requests: &mut [*mut libc::iocb]) -> io::Result<usize> {
        let count = requests.len() as c_long;
        // SAFETY: The kernel copies the requests, and the caller keeps their buffers.
        checked(unsafe { libc::syscall(SYS_io_submit, self.id, count, requests.as_mut_ptr()) })
    }

    /// Waits for at least `least` events, unless a signal arrives.
    fn wait<'a>(&self, least: usize, events: &'a mut [Event]) -> io::Result<&'a [Event]> {
        let least = least as c_long;
        let most = events.len() as c_long;
        let timeout = std::ptr::null::<libc::timespec>();
        let start = events.as_mut_ptr();
        // SAFETY: `events` is valid for `most` writes.
        match checked(unsafe {
            libc::syscall(SYS_io_getevents, self.id, least, most, start, timeout)
        }) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(&[]),
            count => Ok(&events[..count?]),
        }
    }

    /// Runs all of `reads`. Returns the context too, unless it has failed.
    fn read(self, reads: &mut [Read<'_>]) -> Option<(Self, Vec<io::Result<usize>>)> {
        let mut requests = Vec::from_iter(reads.iter_mut().enumerate().map(request));
        let mut pointers = Vec::from_iter(requests.iter_mut().map(std::ptr::from_mut));
        let mut results = Vec::from_iter(reads.iter().map(|_| Ok(0)));
        let mut events = [Event::default(); DEPTH];
        let mut next = 0;
        let mut in_flight = 0;
        while next < reads.len() || in_flight > 0 {
            while next < reads.len() && in_flight < DEPTH {
                let end = reads.len().min(next + DEPTH - in_flight);
                // SAFETY: This function returns only without reads in flight, or drops `self`.
                match unsafe { self.submit(&mut pointers[next..end]) } {
                    Ok(count) if count > 0 => {
                        next += count;
                        in_flight += count;
                    }
                    // A plain read tells a lack of resources from an error of the file.
                    _ => {
                        results[next] = read_on_threads(&mut reads[next..=next]).remove(0);
                        next += 1;
                    }
                }
            }
            if in_flight == 0 {
                break;
            }
            let least = if next < reads.len() { in_flight.div_ceil(2) } else { in_flight };
            for event in self.wait(least, &mut events).ok()? {
                let error = |_| io::Error::from_raw_os_error(-event.result as i32);
                results[event.index as usize] = usize::try_from(event.result).map_err(error);
                in_flight -= 1;
            }
        }
        Some((self, results))
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        if self.process == std::process::id() {
            // SAFETY: The call has no pointers. It waits for the reads in flight.
            unsafe { libc::syscall(SYS_io_destroy, self.id) };
        }
    }
}

fn checked(status: c_long) -> io::Result<usize> {
    usize::try_from(status).map_err(|_| io::Error::last_os_error())
}

fn request((index, read): (usize, &mut Read<'_>)) -> libc::iocb {
    // SAFETY: The struct has only integers.
    let mut request: libc::iocb = unsafe { std::mem::zeroed() };
    request.aio_data = index as u64;
    request.aio_lio_opcode = IOCB_CMD_PREAD;
    request.aio_fildes = read.file.as_raw_fd().cast_unsigned();
    request.aio_buf = read.buffer.as_mut_ptr().expose_provenance() as u64;
    request.aio_nbytes = read.buffer.len() as u64;
    request.aio_offset = read.offset.cast_signed();
    request
}

pub(super) fn read_together(reads: &mut [Read<'_>]) -> Vec<io::Result<usize>> {
    let kept = CONTEXT.take().filter(|context| context.process == std::process::id());
    match kept.or_else(Context::new).and_then(|context| context.read(reads)) {
        Some((context, results)) => {
            CONTEXT.set(Some(context));
            results
        }
        None => read_on_threads(reads),
    }
}
