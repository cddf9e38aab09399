//! The paths and signatures that release 8c8fe7e made public, for programs written against it.
//!
//! Each module re-exports items that now live in the other crates. Nothing in this workspace uses these paths, and new
//! items are not added to them. The crate `tests/released` fails to compile if one is missing.

#![allow(missing_docs)]

use std::sync::Arc;

use glimpse_api::state::ApiState;
use glimpse_data::{plane::DataPlane, services::Services};

use crate::app::App;

impl AsRef<Arc<ApiState>> for App {
    fn as_ref(&self) -> &Arc<ApiState> {
        &self.state
    }
}

impl AsRef<Arc<Services>> for App {
    fn as_ref(&self) -> &Arc<Services> {
        &self.services
    }
}

impl AsRef<Arc<DataPlane>> for App {
    fn as_ref(&self) -> &Arc<DataPlane> {
        &self.plane
    }
}

pub mod api {
    pub use glimpse_api::ImageApi;

    pub mod create_rate {
        pub use glimpse_api::create_rate::CreateRateLimiter as CreateRate;
    }

    pub mod error {
        pub use glimpse_http::error::{ApiError, RETRY_AFTER_SECONDS};
    }

    pub mod memory {
        pub use glimpse_api::memory::MemoryBudget as Memory;
    }

    pub mod properties {
        pub use glimpse_protocol::properties::Properties;
    }
}

pub mod auth {
    pub use glimpse_auth::{Auth, AuthError, AuthRequest as Call, Context, Unauthorized, token};

    pub mod keystone {
        pub use glimpse_auth::tokens::TokenValidator as Tokens;
    }
}

pub mod clock {
    pub use glimpse_host::clock::{SystemClock, clock_lag as behind, watch};
}

pub mod cluster {
    pub use glimpse_cluster::MembersError;
}

pub mod config {
    pub use glimpse_config::{
        AdminConfig, ApiConfig, ApiTls as Tls, AuthConfig, AuthMode, BootSetsConfig, CacheConfig,
        CleanerConfig, ClusterConfig, ClusterTls, Config, ConfigError, ConversionConfig,
        CorsConfig, EdgeConfig, EdgeSiteConfig, EventsConfig, ImportConfig, KeyManagerConfig,
        KeystoneConfig, Limits, LinkConfig, LiveConfig as Live, LocationsConfig, NbdConfig,
        NbdLimits, NodeConfig, OutboundConfig, Override, Placement, PrefetcherConfig, Problem,
        PurgerConfig, ReaperConfig, RegistryAuditorConfig, RegistryConfig, RemoteConfig,
        RemoteContent, ReplicatorConfig, Schedule, SiteConfig, SiteReplicatorConfig,
        StoreAuditorConfig, StoreCache, StoreConfig, Unverified, UpdaterConfig, UriFilter, Window,
        WorkersConfig,
    };
    pub use glimpse_host::telemetry::config::{LogConfig, LogFormat};
    pub use glimpse_protocol::image_format::ImageFormatConfig;

    pub mod values {
        pub use glimpse_host::values::{
            Secret, format_duration as show_duration, format_size as show_size, parse_duration,
            parse_size,
        };

        pub mod duration {
            pub use glimpse_host::values::duration::{deserialize, serialize};
        }

        pub mod duration_or_zero {
            pub use glimpse_host::values::{duration::serialize, duration_or_zero::deserialize};
        }

        pub mod file_mode {
            pub use glimpse_host::values::file_mode::{deserialize, serialize};
        }

        pub mod optional_duration {
            pub use glimpse_host::values::optional_duration::{deserialize, serialize};
        }

        pub mod optional_path {
            pub use glimpse_host::values::optional_path::{deserialize, serialize};
        }

        pub mod quota {
            pub use glimpse_host::values::quota::{deserialize, serialize};
        }

        pub mod size {
            pub use glimpse_host::values::size::{deserialize, serialize};
        }

        pub mod size_or_off {
            pub use glimpse_host::values::size_or_off::{deserialize, serialize};
        }
    }
}

pub mod data {
    pub use glimpse_data::{Counter, Counters, DataState};

    pub mod cached {
        use crate::app::App;
        use std::sync::Arc;

        pub use glimpse_data::cached::{
            AccessStats as Account, CacheSurvey as Survey, CachedImage,
            CachedImageTracker as Cached, PrefetchFailure as Failure, apply_pins,
            evict_images as forget, image_with_data as with_data, save, survey,
            unreadable_images as gone, verified_local_images as whole_near,
        };

        #[deprecated = "use the function in `glimpse_data`"]
        pub async fn keep_saved(app: Arc<App>) {
            glimpse_data::cached::save_periodically(Arc::clone(&app.plane)).await
        }
    }

    pub mod chunk_use {
        pub use glimpse_protocol::chunk_use::{ChunkRun as Run, ChunkUse};
    }

    pub mod download {
        pub use glimpse_data::download::ChunkBody;
    }

    pub mod hashes {
        pub use glimpse_protocol::hashes::{
            Algorithm, Digests, HashThreadDied as Stopped, Hashers,
        };
    }

    pub mod learn {
        pub use glimpse_data::manifests::external::{check_outbound_filter as filter, size_at};
    }

    pub mod locations {
        pub use glimpse_data::download::locations::{Locations, ReadLocation as Place};
    }

    pub mod manifests {
        pub use glimpse_data::manifests::{LoadedManifest as Known, ManifestCache, ManifestError};
    }

    pub mod objects {
        pub use glimpse_data::stores::objects::{
            CommitFailure as Unfinished, CommitLeftover as Left, finish, refuse_cloned, remove,
            remove_key, remove_key_everywhere, remove_uploaded as remove_put,
        };
    }

    pub mod parts {
        pub use glimpse_data::upload::parts::{
            FinalResponse as Told, ResumableState as State, ResumableUpload as Part,
            ResumableUploads as Parts,
        };
    }

    pub mod pipeline {
        pub use glimpse_config::DEFAULT_UPLOAD_WINDOW as WINDOW;
        pub use glimpse_data::upload::pipeline::{
            PIECE_BYTES as PIECE, QuotaReservation as Room, Received, TooSlow,
            TransferError as Broken, UploadLimits as Bounds, receive,
        };
    }

    pub mod places {
        pub use glimpse_data::stores::read_limiter::{
            ReadLimiter as Places, ReadPermit as Place, ReadPriority as Class, Reader,
        };
    }

    pub mod reading {
        pub use glimpse_data::manifests::pass_progress::{
            ChunkDigests as Names, PassProgress as Reading,
        };
    }

    pub mod recents {
        pub use glimpse_data::download::recents::{
            RecentDownload as Recent, RecentDownloads as Recents,
        };
    }

    pub mod said {
        pub use glimpse_data::log_throttle::LogThrottle as Said;
    }

    pub mod slots {
        pub use glimpse_http::slots::{Slot, Slots, SlotsExhausted as Taken};
    }

    pub mod source {
        pub use glimpse_data::download::source::ChunkSource;
    }

    pub mod staging {
        pub use glimpse_data::upload::staging::{
            Staging, StagingSpace as Space, WORK_DIR_PREFIX as FOLDER,
        };
    }

    pub mod straight {
        pub use glimpse_data::download::trusted::TrustedBody as StraightBody;
    }

    pub mod trails {
        pub use glimpse_data::download::sequential::{
            SequentialReadDetector as Trails, SequentialStream as Trail,
        };
    }

    pub mod upload {
        use crate::app::App;
        use glimpse_http::slots::Slot;
        use std::sync::Arc;

        pub use glimpse_data::upload::{UploadError, UploadJob as Job, drain};
        pub use glimpse_protocol::expected::ExpectedHashes as Expected;

        #[deprecated = "use the function in `glimpse_data`"]
        pub async fn run(app: Arc<App>, job: Job, slot: Slot) -> Result<(), UploadError> {
            glimpse_data::upload::run(Arc::clone(&app.plane), job, slot).await
        }

        pub mod resolve {
            pub use glimpse_data::upload::dead_upload::{
                CleanupError as Unresolved, DeadUpload as Dead, clean_up_upload as resolve,
            };
        }

        pub mod resumable {
            use crate::app::App;
            use axum::body::Body;
            use glimpse_data::upload::{UploadError, parts::ResumableUpload};
            use glimpse_http::slots::Slot;
            use glimpse_registry::{Registry, image::Image};
            use std::sync::Arc;

            pub use glimpse_data::upload::resumable::{
                AppendOutcome as Outcome, AppendRequest as Append, FoundUpload as Found, cancel,
                current_state as look, find, node_of, outcome_for_retry as again,
            };

            #[deprecated = "use the function in `glimpse_data`"]
            pub async fn append(
                app: Arc<App>,
                part: Arc<ResumableUpload>,
                append: Append,
                body: Body,
                slot: Slot,
            ) -> Result<Outcome, UploadError> {
                glimpse_data::upload::resumable::append(
                    Arc::clone(&app.plane),
                    part,
                    append,
                    body,
                    slot,
                )
                .await
            }

            #[deprecated = "use the function in `glimpse_data`"]
            pub async fn begin(
                app: Arc<App>,
                registry: Registry,
                image: Arc<Image>,
                store: String,
                length: Option<u64>,
            ) -> Result<Arc<ResumableUpload>, UploadError> {
                glimpse_data::upload::resumable::begin(
                    Arc::clone(&app.plane),
                    registry,
                    image,
                    store,
                    length,
                )
                .await
            }
        }
    }
}

pub mod data_dir {
    pub use glimpse_host::data_dir::{
        DataDir, DataDirError, FORMAT_VERSION, Formats, Identity, InitialIdentity as Founder,
        StoreRoots, new_raft_id,
    };
}

pub mod format {
    pub use glimpse_format::{
        FormatError as Refused, GPT_CHECKS, Inspection as Verdict, InspectionRules as Rules,
        Inspector, VMDK_TYPES,
    };
}

pub mod http {

    pub mod conditional {
        pub use glimpse_http::conditional::{
            Condition, evaluate, if_match_holds, if_range_holds, is_unconditional as is_plain,
        };
    }

    pub mod fields {
        pub use glimpse_http::fields::{boolean, integer};
    }

    pub mod range {
        pub use glimpse_http::range::{
            RangeError, RequestedRange as Wanted, content_range, requested_range as wanted,
            unsatisfied_range,
        };
    }
}

pub mod jobs {
    pub use glimpse_data::imports::{Caller, ImportJobs as Jobs};
}

pub mod key_manager {
    pub use glimpse_auth::key_manager::{Error, KeyManager};
}

pub mod keystone {
    pub use glimpse_auth::keystone::{
        AccessRule, Error, Keystone, Limits, Project, Scope, SetupError, Token, User,
    };
}

pub mod metrics {
    pub use glimpse_host::metrics::{
        BuildLabel, Description, Metrics, OutcomeLabel, ReasonLabel, RequestLabels, RouteLabel,
    };
}

pub mod outbound {
    pub use glimpse_http::outbound::{
        Dns, Fetch, FetchError, Outbound, RedirectPolicy as Follow, SourceInfo as Head, SystemDns,
        TlsVerification as Tls, UrlFilter as Filter, UrlRejected as Refused, redact_url as shown,
        without_credentials,
    };
}

pub mod policy {
    pub use glimpse_auth::policy::{
        Policy, PolicyError, ReloadOutcome as Reread, RemoteChecker as Remote, Rule, Rules,
        Sources, SyntaxError, Target,
    };

    pub mod defaults {
        pub use glimpse_auth::policy::defaults::{DefaultRule, RULES};
    }

    pub mod explain {
        pub use glimpse_auth::policy::explain::Explanation as Explained;
    }

    pub mod image {
        pub use glimpse_auth::policy::image::{
            Denied, allows, check, check_create, check_member, check_project, check_visibility,
            is_listed as sees, is_visible,
        };
    }

    pub mod metadef {
        pub use glimpse_auth::policy::metadef::{
            check, check_project, is_listed as sees, is_visible,
        };
    }

    pub mod protection {
        pub use glimpse_auth::policy::protection::Action;
        pub use glimpse_config::RuleFormat;
    }
}

pub mod quotas {
    pub use glimpse_auth::quotas::{
        COUNT_TOTAL, COUNT_UPLOADING, OwnerQuota as Allowed, Quotas, SIZE_TOTAL, STAGE_TOTAL,
    };
}

pub mod serve {
    pub use glimpse_http::serve::{
        Client, Counters, DrainOutcome as Drained, Server, Service, Settings,
    };

    pub mod open_files {
        pub use glimpse_http::serve::open_files::fit_connection_limits as fit;
    }
}

pub mod signatures {
    pub use glimpse_auth::signatures::{
        Error, InvalidSignature as Unusable, Signature, from_image as of_image, is_signed,
        secret_id,
    };
}

pub mod stores {
    pub use glimpse_data::stores::{
        Health, Shares, StoreOpenError as StoreRefused, metadata_problem,
    };
}

pub mod telemetry {
    pub use glimpse_host::telemetry::{
        ACCESS, Access, AccessLog, FlushGuard as Guard, access_log, dropped_lines, parse_level,
        start, update_filter as change,
    };
}

pub mod tls {
    pub use glimpse_host::tls::{Certificate, TlsError, check, use_ring};
}

pub mod workers {
    pub use glimpse_workers::{
        Activity, Finding, Progress, RateLimit as Pace, Report, RetryTable as Retries, Settings,
        Status, StepError, Work, Worker, WorkerControl as Control, WorkersHandle,
        release_leases as leave, spawn_all,
    };

    pub mod cache_auditor {
        pub use glimpse_workers::cache_auditor::CacheAuditor;
    }

    pub mod cleaner {
        pub use glimpse_workers::cleaner::Cleaner;
    }

    pub mod importer {
        pub use glimpse_workers::importer::Importer;
    }

    pub mod policy {
        pub use glimpse_workers::policy::PolicyReader;
    }

    pub mod prefetcher {
        pub use glimpse_workers::prefetcher::Prefetcher;
    }

    pub mod purger {
        pub use glimpse_workers::purger::Purger;
    }

    pub mod reaper {
        pub use glimpse_workers::reaper::Reaper;
    }

    pub mod registry_auditor {
        pub use glimpse_workers::registry_auditor::{
            InconsistencyTracker as Suspects, RegistryAuditor, diagnose_registry as examine,
        };
    }

    pub mod sharer {
        pub use glimpse_workers::sharer::Sharer;
    }

    pub mod site_replicator {
        pub use glimpse_workers::site_replicator::{SiteReplicator, diagnose_sites as examine};
    }

    pub mod updater {
        pub use glimpse_workers::updater::Updater;
    }
}
