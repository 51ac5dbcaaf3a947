//! Moves many tensors between the host and a device, in one transfer from or to pinned memory.
//!
//! Both kinds of transfer block. A step begins and ends with an idle device, so little is lost, and
//! one buffer can serve all of them.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::rc::Rc;
use std::time::{Duration, Instant};

use tch::{Device, Kind, Tensor};

use super::dense::floats;
use super::memory::HostBuffer;
use crate::Result;

/// Each uploaded tensor starts at a multiple of this many elements, as the fastest kernels require.
const ALIGNMENT: usize = 64;

/// The connection of a loop to its device.
#[derive(Debug)]
pub(crate) struct Link {
    device: Device,
    /// False for the CPU, where tensors need no transfer.
    has_transfers: bool,
    buffer: RefCell<HostBuffer>,
    waited: Cell<Duration>,
}

impl Link {
    pub(crate) fn new(device: Device) -> Self {
        let has_transfers = device != Device::Cpu;
        Self { device, has_transfers, buffer: RefCell::default(), waited: Cell::default() }
    }

    /// Returns a link that treats the CPU like any other device.
    #[cfg(test)]
    pub(crate) fn copying_on_cpu() -> Self {
        Self { has_transfers: true, ..Self::new(Device::Cpu) }
    }

    pub(crate) fn device(&self) -> Device {
        self.device
    }

    /// Returns the time that downloads have waited for the device, or `None` for the CPU.
    pub(crate) fn waited(&self) -> Option<Duration> {
        self.has_transfers.then(|| self.waited.get())
    }

    /// Returns an empty upload, or `None` for the CPU.
    pub(crate) fn upload(&self) -> Option<Upload<'_>> {
        self.has_transfers.then(|| Upload { link: self, entries: Vec::new(), len: 0 })
    }

    pub(crate) fn download(&self) -> Download<'_> {
        Download { link: self, values: Vec::new(), on_device: Vec::new() }
    }

    /// Returns the elements of a tensor, in a transfer of their own.
    pub(crate) fn floats(&self, tensor: &Tensor) -> Result<Vec<f32>> {
        let mut download = self.download();
        let ticket = download.add(tensor)?;
        Ok(download.receive()?.take(ticket))
    }

    fn buffer(&self, len: usize) -> Result<RefMut<'_, HostBuffer>> {
        let mut buffer = self.buffer.borrow_mut();
        buffer.resize(len, self.device)?;
        Ok(buffer)
    }
}

/// A tensor that is on the device once its [`Upload`] has been sent. It must not be modified.
#[derive(Clone, Debug, Default)]
pub(crate) struct Part(Rc<OnceCell<Tensor>>);

impl Part {
    pub(crate) fn tensor(&self) -> &Tensor {
        self.0.get().expect("the upload has been sent")
    }
}

#[derive(Clone, Copy, Debug)]
enum Form {
    Floats,
    /// The floats have the bits of 32-bit integers.
    Indices,
    Leaf {
        dim: usize,
        trains: bool,
    },
}

#[derive(Debug)]
struct Entry<'a> {
    start: usize,
    values: Cow<'a, [f32]>,
    form: Form,
    part: Part,
}

/// Values that travel to the device together.
#[derive(Debug)]
pub(crate) struct Upload<'a> {
    link: &'a Link,
    entries: Vec<Entry<'a>>,
    len: usize,
}

impl<'a> Upload<'a> {
    /// Adds a flat tensor of `f32`.
    pub(crate) fn floats(&mut self, values: impl Into<Cow<'a, [f32]>>) -> Part {
        self.add(values.into(), Form::Floats)
    }

    /// Adds a flat tensor of `i32`.
    pub(crate) fn indices(&mut self, indices: impl Iterator<Item = u32>) -> Part {
        self.add(Cow::Owned(indices.map(f32::from_bits).collect()), Form::Indices)
    }

    /// Adds an autograd leaf of shape `[rows, dim]`, which requires a gradient if it `trains`.
    pub(crate) fn leaf(&mut self, values: Vec<f32>, dim: usize, trains: bool) -> Part {
        self.add(Cow::Owned(values), Form::Leaf { dim, trains })
    }

    fn add(&mut self, values: Cow<'a, [f32]>, form: Form) -> Part {
        let start = self.len.next_multiple_of(ALIGNMENT);
        self.len = start + values.len();
        let part = Part::default();
        self.entries.push(Entry { start, values, form, part: part.clone() });
        part
    }

    pub(crate) fn send(self) -> Result<()> {
        let mut buffer = self.link.buffer(self.len)?;
        let staged = buffer.floats();
        for entry in &self.entries {
            staged[entry.start..][..entry.values.len()].copy_from_slice(&entry.values);
        }
        let all = buffer.copy_to(self.link.device)?;
        for Entry { start, values, form, part } in self.entries {
            let flat = all.f_narrow(0, start as i64, values.len() as i64)?;
            let tensor = match form {
                Form::Floats => flat,
                Form::Indices => flat.f_view_dtype(Kind::Int)?,
                Form::Leaf { dim, trains } => {
                    let rows = flat.f_view([(values.len() / dim) as i64, dim as i64])?;
                    rows.f_detach()?.f_set_requires_grad(trains)?
                }
            };
            part.0.get_or_init(|| tensor);
        }
        Ok(())
    }
}

/// Stands for a tensor of a [`Download`].
#[derive(Debug)]
pub(crate) struct Ticket(usize);

/// Tensors that travel to the host together.
#[derive(Debug)]
pub(crate) struct Download<'a> {
    link: &'a Link,
    values: Vec<Vec<f32>>,
    /// The flat tensors that are yet to be copied, each with its index in `values`.
    on_device: Vec<(usize, Tensor)>,
}

impl Download<'_> {
    pub(crate) fn add(&mut self, tensor: &Tensor) -> Result<Ticket> {
        let index = self.values.len();
        if self.link.has_transfers && tensor.device() == self.link.device {
            let flat = tensor.f_detach()?.f_to_kind(Kind::Float)?.f_flatten(0, -1)?;
            self.on_device.push((index, flat));
            self.values.push(Vec::new());
        } else {
            self.values.push(floats(tensor)?);
        }
        Ok(Ticket(index))
    }

    /// Waits for the device, and copies the tensors.
    pub(crate) fn receive(self) -> Result<Received> {
        let Self { link, mut values, on_device } = self;
        if on_device.is_empty() {
            return Ok(Received(values));
        }
        let tensors = Vec::from_iter(on_device.iter().map(|(_, tensor)| tensor));
        let joined = Tensor::f_cat(&tensors, 0)?;
        let mut buffer = link.buffer(joined.numel())?;
        let started = Instant::now();
        buffer.copy_from(&joined)?;
        link.waited.set(link.waited.get() + started.elapsed());
        let mut rest: &[f32] = buffer.floats();
        for (index, tensor) in &on_device {
            let (own, others) = rest.split_at(tensor.numel());
            values[*index] = own.to_vec();
            rest = others;
        }
        Ok(Received(values))
    }
}

/// The elements of the tensors of a [`Download`], in row-major order.
#[derive(Debug)]
pub(crate) struct Received(Vec<Vec<f32>>);

impl Received {
    pub(crate) fn take(&mut self, ticket: Ticket) -> Vec<f32> {
        std::mem::take(&mut self.0[ticket.0])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploaded_parts_outlast_later_transfers() {
        let link = Link::copying_on_cpu();
        let mut upload = link.upload().unwrap();
        let numbers = upload.floats(vec![0.5, -1.0]);
        let indices = upload.indices([1, 0, (1 << 24) + 1].into_iter());
        let nothing = upload.leaf(Vec::new(), 3, false);
        let rows = upload.leaf(vec![1.0, 2.0, 3.0, 4.0], 2, true);
        upload.send().unwrap();
        for len in [1, 200, 5000] {
            let ones = Tensor::ones([len], (Kind::Float, Device::Cpu));
            assert_eq!(link.floats(&ones).unwrap(), vec![1.0; len as usize]);
        }
        assert_eq!(floats(numbers.tensor()).unwrap(), [0.5, -1.0]);
        assert_eq!(Vec::<i32>::try_from(indices.tensor()).unwrap(), [1, 0, (1 << 24) + 1]);
        assert_eq!(nothing.tensor().size(), [0, 3]);
        assert_eq!(floats(&rows.tensor().tr()).unwrap(), [1.0, 3.0, 2.0, 4.0]);
        assert!(rows.tensor().requires_grad() && !numbers.tensor().requires_grad());
    }

    #[test]
    fn download_keeps_tensors_of_any_form_apart() {
        let matrix = Tensor::arange(4, (Kind::Double, Device::Cpu)).view([2, 2]);
        for link in [Link::new(Device::Cpu), Link::copying_on_cpu()] {
            let mut download = link.download();
            let tensors = [matrix.tr(), matrix.narrow(0, 0, 0), Tensor::from(7.0f32)];
            let tickets = tensors.map(|tensor| download.add(&tensor).unwrap());
            let mut received = download.receive().unwrap();
            let values = tickets.map(|ticket| received.take(ticket));
            assert_eq!(values, [vec![0.0, 2.0, 1.0, 3.0], vec![], vec![7.0]]);
        }
    }
}
