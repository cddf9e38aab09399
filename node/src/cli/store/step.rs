//! The steps of a store check, and the permission that each one needs, in the terms of the storage backend.

use Step::{Abort, Delete, List, ListUnfinished, Range, Reach, Read, Stat, Write, WriteParts};
use glimpse_config::StoreConfig;

/// An operation that a node performs on a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Reach,
    Write,
    WriteParts,
    Stat,
    Read,
    Range,
    List,
    ListUnfinished,
    Abort,
    Delete,
}

impl Step {
    pub(super) fn name(self) -> &'static str {
        match self {
            Reach => "reach",
            Write => "write",
            WriteParts => "write-parts",
            Stat => "stat",
            Read => "read",
            Range => "range",
            List => "list",
            ListUnfinished => "list-unfinished",
            Abort => "abort",
            Delete => "delete",
        }
    }

    /// Describes the permission that is missing if a store denies this step.
    pub(super) fn required_permission(self, store: &StoreConfig) -> String {
        let access = match self {
            Write | WriteParts | Abort | Delete => "write",
            Reach | Stat | Read | Range | List | ListUnfinished => "read",
        };
        let permission = match store.kind.as_str() {
            "rbd" => required_ceph_caps(store),
            "s3" => format!(
                "{} on bucket {}",
                self.required_s3_actions(store),
                store.s3.bucket
            ),
            "swift" if store.swift.multi_tenant => {
                "one of Swift's operator_roles in the user's own project".to_owned()
            }
            "swift" => {
                // A Swift upload also queries its container and its object, so writing needs the read ACL too.
                let acl = match access {
                    "write" => "X-Container-Write and X-Container-Read",
                    _ => "X-Container-Read",
                };
                let container = &store.swift.container;
                format!(
                    "one of the account's operator_roles, or the ACL {acl} of container {container}"
                )
            }
            _ => return format!("{access} and search permission on the directory for this user"),
        };
        if self == Reach {
            format!("valid credentials, and {permission}")
        } else {
            permission
        }
    }

    /// Returns the S3 policy actions that this step needs.
    fn required_s3_actions(self, store: &StoreConfig) -> &'static str {
        match self {
            // Without the permission to list, S3 does not reveal that an object is missing.
            Reach => "s3:GetObject and s3:ListBucket",
            Write if store.s3.create_bucket => {
                "s3:PutObject, s3:GetObject and, for the first upload, s3:CreateBucket"
            }
            // An upload ends by querying the stored object, so it needs `s3:GetObject` too.
            Write | WriteParts => "s3:PutObject and s3:GetObject",
            Stat | Read | Range => "s3:GetObject",
            List => "s3:ListBucket",
            ListUnfinished => "s3:ListBucketMultipartUploads",
            Abort => "s3:AbortMultipartUpload",
            Delete => "s3:DeleteObject",
        }
    }
}

/// Returns the required capabilities in the syntax of `ceph auth caps`. The `rbd` profile covers all steps.
fn required_ceph_caps(StoreConfig { rbd, .. }: &StoreConfig) -> String {
    let pools = [&rbd.pool, &rbd.data_pool]
        .into_iter()
        .filter(|pool| !pool.is_empty());
    let osd = Vec::from_iter(pools.map(|pool| format!("profile rbd pool={pool}"))).join(", ");
    format!("the caps mon 'profile rbd' osd '{osd}'")
}
