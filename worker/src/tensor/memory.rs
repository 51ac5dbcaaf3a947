//! Slice access to tensor memory, so that embeddings are gathered directly into tensors and
//! gradients are read without copying.

#![allow(
    unsafe_code,
    reason = "LibTorch exposes its memory as raw pointers; this module wraps them"
)]

use tch::{Device, Kind, Tensor};

use crate::Result;

/// Creates a zeroed CPU tensor and calls `fill` on its data.
pub(crate) fn filled(shape: &[i64], fill: impl FnOnce(&mut [f32])) -> Result<Tensor> {
    let tensor = Tensor::f_zeros(shape, (Kind::Float, Device::Cpu))?;
    if tensor.numel() > 0 {
        // SAFETY: The tensor is newly allocated, contiguous and of type `f32`, and nothing else can
        // access it until this function returns.
        fill(unsafe {
            std::slice::from_raw_parts_mut(tensor.data_ptr().cast::<f32>(), tensor.numel())
        });
    }
    Ok(tensor)
}

/// Calls `read` with the tensor's data, viewed as rows of its last dimension, and the row stride in
/// floats.
pub(crate) fn with_rows<T>(tensor: &Tensor, read: impl FnOnce(&[f32], usize) -> T) -> Result<T> {
    let width = tensor.size().last().copied().unwrap_or(1);
    let mut tensor = tensor.f_detach()?.f_to_device(Device::Cpu)?.f_to_kind(Kind::Float)?;
    // The gradient of an input to `cat` is a strided column slice of the output's gradient.
    let stride = match (tensor.size().as_slice(), tensor.stride().as_slice()) {
        ([_, _], [stride, 1]) if *stride >= width => *stride as usize,
        _ => {
            tensor = tensor.f_contiguous()?;
            width as usize
        }
    };
    let rows = if tensor.numel() == 0 { 0 } else { tensor.numel() / width as usize };
    if rows == 0 {
        return Ok(read(&[], stride));
    }
    let floats = (rows - 1) * stride + width as usize;
    // SAFETY: This is an `f32` CPU tensor whose elements span `floats` values. It stays alive and
    // is not modified during the call.
    Ok(read(unsafe { std::slice::from_raw_parts(tensor.data_ptr().cast::<f32>(), floats) }, stride))
}

/// Host memory from which a device copies, and into which it copies. It is pinned for a GPU.
#[derive(Debug, Default)]
pub(crate) struct HostBuffer {
    /// A contiguous `f32` tensor of at least `len` elements, which shares its memory with no other.
    memory: Option<Tensor>,
    len: usize,
}

impl HostBuffer {
    /// Sets the number of floats, and leaves their values unspecified.
    pub(crate) fn resize(&mut self, len: usize, device: Device) -> Result<()> {
        if self.memory.as_ref().map_or(0, Tensor::numel) < len {
            // Pinning is slow, so the buffer grows in few steps.
            let capacity = len.next_power_of_two() as i64;
            let memory = Tensor::f_zeros([capacity], (Kind::Float, Device::Cpu))?;
            // `pin_memory` prints a warning about the device, which tch cannot omit.
            let memory =
                if device.is_cuda() { memory.f_internal_pin_memory(device)? } else { memory };
            self.memory = Some(memory);
        }
        self.len = len;
        Ok(())
    }

    pub(crate) fn floats(&mut self) -> &mut [f32] {
        let Some(memory) = &self.memory else { return &mut [] };
        // SAFETY: The memory has at least `len` initialized floats. Only this buffer's methods
        // access it, and their copies have ended when they return.
        unsafe { std::slice::from_raw_parts_mut(memory.data_ptr().cast::<f32>(), self.len) }
    }

    /// Returns the floats as a new tensor on `device`.
    pub(crate) fn copy_to(&self, device: Device) -> Result<Tensor> {
        let mut copy = Tensor::f_empty([self.len as i64], (Kind::Float, device))?;
        if let Some(memory) = &self.memory {
            copy.f_copy_(&memory.f_narrow(0, 0, self.len as i64)?)?;
        }
        Ok(copy)
    }

    /// Overwrites the floats with a flat tensor of their length, which requires no gradient.
    pub(crate) fn copy_from(&mut self, source: &Tensor) -> Result<()> {
        if let Some(memory) = &self.memory {
            memory.f_narrow(0, 0, self.len as i64)?.f_copy_(source)?;
        }
        Ok(())
    }
}

/// Configures the C allocator to keep freed memory for reuse.
///
/// By default, the allocator returns each step's large tensors to the OS, which then has to zero
/// their pages again for the next step. Call this at the start of a training program. It affects
/// the whole process.
pub fn keep_memory() {
    unsafe extern "C" {
        safe fn mallopt(parameter: i32, value: i32) -> i32;
    }
    const M_TRIM_THRESHOLD: i32 = -1;
    const M_MMAP_THRESHOLD: i32 = -3;
    // `mallopt` returns 0 and does nothing if it does not support a parameter.
    mallopt(M_TRIM_THRESHOLD, 256 << 20);
    mallopt(M_MMAP_THRESHOLD, 32 << 20);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_rows_handles_any_stride() {
        let all = Tensor::arange(12, (Kind::Float, Device::Cpu)).view([3, 4]);
        let rows = |tensor: &Tensor| {
            let width = tensor.size()[1] as usize;
            with_rows(tensor, |floats, stride| {
                floats.chunks(stride).map(|row| row[..width].to_vec()).collect::<Vec<_>>()
            })
            .unwrap()
        };
        assert_eq!(rows(&all.narrow(1, 1, 2)), [[1.0, 2.0], [5.0, 6.0], [9.0, 10.0]]);
        assert_eq!(
            rows(&all.tr()),
            [[0.0, 4.0, 8.0], [1.0, 5.0, 9.0], [2.0, 6.0, 10.0], [3.0, 7.0, 11.0]]
        );
        assert_eq!(rows(&Tensor::from(7.0f32).expand([2, 2], false)), [[7.0, 7.0], [7.0, 7.0]]);
        assert!(rows(&all.narrow(0, 0, 0)).is_empty());
    }

    #[test]
    fn filled_tensor_holds_written_values() {
        let tensor = filled(&[2, 2], |floats| floats[3] = 5.0).unwrap();
        assert_eq!(Vec::<f32>::try_from(tensor.view(-1)).unwrap(), [0.0, 0.0, 0.0, 5.0]);
        assert_eq!(filled(&[0, 2], |_| unreachable!()).unwrap().size(), [0, 2]);
    }
}
