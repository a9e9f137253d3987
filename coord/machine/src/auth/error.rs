//! etcd's authentication and authorization errors.

use quorate_coord_api::pb::command::AuthRefusal as Wire;

/// An authentication or authorization error. The request changed nothing.
///
/// The messages are etcd's, because clients match on them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AuthError {
    /// Authentication cannot be enabled without the user `root`.
    #[error("etcdserver: root user does not exist")]
    RootUserNotExist,
    /// Authentication cannot be enabled unless the user `root` has the role `root`.
    #[error("etcdserver: root user does not have root role")]
    RootRoleNotExist,
    /// A user with this name already exists.
    #[error("etcdserver: user name already exists")]
    UserAlreadyExist,
    /// The new user's name is empty, or the caller is not authenticated.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// No such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role with this name already exists.
    #[error("etcdserver: role name already exists")]
    RoleAlreadyExist,
    /// No such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The new role's name is empty.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// The user does not exist or the password is wrong. The error deliberately does not say which.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// The grant request contains no permission.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The caller lacks the required permission.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user does not have the role to revoke.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission to revoke.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// No token can be issued because authentication is disabled.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// The token is malformed or no longer valid. Clients respond by authenticating again.
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    /// The change would remove root access, or the permission is invalid, such as one for an empty range.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthMgmt,
    /// The caller authenticated before the user was added again or its password was changed.
    #[error("etcdserver: revision of auth store is old")]
    AuthOldRevision,
}

impl AuthError {
    /// Converts to the form used in a command's reply.
    pub(crate) const fn to_wire(self) -> Wire {
        match self {
            Self::RootUserNotExist => Wire::RootUserNotExist,
            Self::RootRoleNotExist => Wire::RootRoleNotExist,
            Self::UserAlreadyExist => Wire::UserAlreadyExist,
            Self::UserEmpty => Wire::UserEmpty,
            Self::UserNotFound => Wire::UserNotFound,
            Self::RoleAlreadyExist => Wire::RoleAlreadyExist,
            Self::RoleNotFound => Wire::RoleNotFound,
            Self::RoleEmpty => Wire::RoleEmpty,
            Self::AuthFailed => Wire::AuthFailed,
            Self::PermissionNotGiven => Wire::PermissionNotGiven,
            Self::PermissionDenied => Wire::PermissionDenied,
            Self::RoleNotGranted => Wire::RoleNotGranted,
            Self::PermissionNotGranted => Wire::PermissionNotGranted,
            Self::AuthNotEnabled => Wire::AuthNotEnabled,
            Self::InvalidAuthToken => Wire::InvalidAuthToken,
            Self::InvalidAuthMgmt => Wire::InvalidAuthMgmt,
            Self::AuthOldRevision => Wire::AuthOldRevision,
        }
    }

    /// Returns `None` if the reply is not an authentication or authorization error.
    pub(crate) const fn from_wire(refusal: Wire) -> Option<Self> {
        Some(match refusal {
            Wire::None => return None,
            Wire::RootUserNotExist => Self::RootUserNotExist,
            Wire::RootRoleNotExist => Self::RootRoleNotExist,
            Wire::UserAlreadyExist => Self::UserAlreadyExist,
            Wire::UserEmpty => Self::UserEmpty,
            Wire::UserNotFound => Self::UserNotFound,
            Wire::RoleAlreadyExist => Self::RoleAlreadyExist,
            Wire::RoleNotFound => Self::RoleNotFound,
            Wire::RoleEmpty => Self::RoleEmpty,
            Wire::AuthFailed => Self::AuthFailed,
            Wire::PermissionNotGiven => Self::PermissionNotGiven,
            Wire::PermissionDenied => Self::PermissionDenied,
            Wire::RoleNotGranted => Self::RoleNotGranted,
            Wire::PermissionNotGranted => Self::PermissionNotGranted,
            Wire::AuthNotEnabled => Self::AuthNotEnabled,
            Wire::InvalidAuthToken => Self::InvalidAuthToken,
            Wire::InvalidAuthMgmt => Self::InvalidAuthMgmt,
            Wire::AuthOldRevision => Self::AuthOldRevision,
        })
    }
}
