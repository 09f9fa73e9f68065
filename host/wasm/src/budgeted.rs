//! Reserves the items of a guest's lists in the host's [memory budget](telegraft_ports::memory) while Wasmtime copies
//! them out of the guest. All items may point to one long text, so the copies can be far larger than the guest's
//! memory.

use telegraft_ports::{MachineFault, memory};
use wasmtime::component::{
    __internal::{CanonicalAbiInfo, InstanceType, InterfaceType, LiftContext},
    ComponentType, Lift,
};

use crate::bindings::telegraft::machine::{calls, replies, store};

/// Bytes of an item up to which it is not counted.
const FREE_BYTES: usize = 64;

/// An item of a list.
pub(crate) trait ListItem: Lift {
    /// The length of its texts and blobs.
    fn bytes(&self) -> usize;
}

impl ListItem for store::Value {
    fn bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Blob(blob) => blob.len(),
            _ => 0,
        }
    }
}

impl ListItem for calls::Header {
    fn bytes(&self) -> usize {
        self.name.len() + self.value.len() + self.secret.as_ref().map_or(0, String::len)
    }
}

impl ListItem for replies::Detail {
    fn bytes(&self) -> usize {
        self.type_url.len() + self.value.len()
    }
}

/// An item of a list, and the bytes that are reserved for it in the budget.
pub(crate) struct BudgetedItem<V>(V, u64);

/// The bytes that are reserved for a whole list. They return to the budget on drop.
pub(crate) struct ListReservation(u64);

impl Drop for ListReservation {
    fn drop(&mut self) {
        memory::shrink(self.0);
    }
}

/// Splits a list into its plain items and one reservation for all of them. If a list never gets here, its call has
/// failed, and the end of that call returns the bytes.
pub(crate) fn split_reservation<V>(list: Vec<BudgetedItem<V>>) -> (Vec<V>, ListReservation) {
    let reservation = ListReservation(list.iter().map(|item| item.1).sum());
    (list.into_iter().map(|item| item.0).collect(), reservation)
}

/// Reserves an item's bytes. Fails with a fault of this host if its budget has no room for them.
fn reserve<V: ListItem>(item: V) -> wasmtime::Result<BudgetedItem<V>> {
    let bytes = item.bytes().saturating_sub(FREE_BYTES) as u64;
    if bytes == 0 || memory::grow(bytes) {
        Ok(BudgetedItem(item, bytes))
    } else {
        Err(wasmtime::Error::new(MachineFault::oversized()))
    }
}

// SAFETY: the traits require that layout, check and lifting describe one type. All three are those of `V`.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl<V: ListItem> ComponentType for BudgetedItem<V> {
    type Lower = V::Lower;

    const ABI: CanonicalAbiInfo = V::ABI;

    fn typecheck(ty: &InterfaceType, types: &InstanceType<'_>) -> wasmtime::Result<()> {
        V::typecheck(ty, types)
    }
}

// SAFETY: see above.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl<V: ListItem> Lift for BudgetedItem<V> {
    fn linear_lift_from_flat(cx: &mut LiftContext<'_>, ty: InterfaceType, src: &Self::Lower) -> wasmtime::Result<Self> {
        reserve(V::linear_lift_from_flat(cx, ty, src)?)
    }

    fn linear_lift_from_memory(cx: &mut LiftContext<'_>, ty: InterfaceType, bytes: &[u8]) -> wasmtime::Result<Self> {
        reserve(V::linear_lift_from_memory(cx, ty, bytes)?)
    }
}

/// A [`calls::HttpRequest`] whose headers are reserved in the budget.
#[derive(ComponentType, Lift)]
#[component(record)]
pub(crate) struct HttpRequest {
    method: String,
    url: String,
    headers: Vec<BudgetedItem<calls::Header>>,
    body: Vec<u8>,
    #[component(name = "timeout-ms")]
    timeout_ms: u32,
    retry: calls::Retry,
}

impl HttpRequest {
    /// The request, and the bytes of its headers.
    pub(crate) fn into_parts(self) -> (calls::HttpRequest, ListReservation) {
        let Self { method, url, headers, body, timeout_ms, retry } = self;
        let (headers, reservation) = split_reservation(headers);
        (calls::HttpRequest { method, url, headers, body, timeout_ms, retry }, reservation)
    }
}
