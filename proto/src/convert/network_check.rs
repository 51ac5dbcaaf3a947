use downpour_core::cluster::checkpoint::NetworkCheck;

use crate::v1;

impl From<NetworkCheck> for v1::NetworkCheck {
    fn from(check: NetworkCheck) -> Self {
        match check {
            NetworkCheck::Unneeded => Self::Unneeded,
            NetworkCheck::Current => Self::Current,
            NetworkCheck::Outdated => Self::Outdated,
            NetworkCheck::Requested => Self::Requested,
            NetworkCheck::Running => Self::Running,
        }
    }
}

impl From<v1::NetworkCheck> for NetworkCheck {
    fn from(check: v1::NetworkCheck) -> Self {
        match check {
            v1::NetworkCheck::Unneeded => Self::Unneeded,
            v1::NetworkCheck::Current => Self::Current,
            v1::NetworkCheck::Outdated => Self::Outdated,
            v1::NetworkCheck::Requested => Self::Requested,
            v1::NetworkCheck::Running => Self::Running,
        }
    }
}
