//! Checks every image rule for every persona and visibility against a table of expected results, derived independently
//! from Glance's default rules and visibility semantics.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Attributes, Image, Visibility},
    status::Status,
};

use super::*;
use crate::policy::image::{self, Denied};

const VISIBILITIES: [Visibility; 4] = [
    Visibility::Private,
    Visibility::Shared,
    Visibility::Community,
    Visibility::Public,
];

pub(super) fn image(owner: Option<&str>, visibility: Visibility) -> Image {
    Image {
        id: ImageId([7; 16]),
        row: 0,
        version: 1,
        status: Status::Active,
        attributes: Attributes {
            name: None,
            visibility,
            protected: false,
            os_hidden: false,
            owner: owner.map(Into::into),
            disk_format: None,
            container_format: None,
            min_disk: 0,
            min_ram: 0,
            tags: BTreeSet::new(),
            properties: BTreeMap::new(),
        },
        size: None,
        virtual_size: None,
        checksum: None,
        os_hash_algo: None,
        os_hash_value: None,
        created_at: Timestamp(0),
        updated_at: Timestamp(0),
        locations: Vec::new(),
        manifest: None,
        upload: None,
        import: None,
    }
}

/// Returns the test callers: each one's name, its context, and whether its project is a member of the image.
fn personas() -> [(&'static str, Context, bool); 9] {
    let system = Context {
        foreign_scope: true,
        project_id: None,
        ..caller("none", &["admin", "member", "reader"])
    };
    [
        (
            "admin",
            caller("ops", &["admin", "member", "reader"]),
            false,
        ),
        ("owner member", caller("own", &["member", "reader"]), false),
        ("owner reader", caller("own", &["reader"]), false),
        (
            "sharing member",
            caller("friend", &["member", "reader"]),
            true,
        ),
        (
            "other member",
            caller("other", &["member", "reader"]),
            false,
        ),
        ("other reader", caller("other", &["reader"]), false),
        ("service", caller("services", &["service", "reader"]), false),
        ("nobody", caller("own", &[]), false),
        ("system", system, false),
    ]
}

fn outcome_letter(outcome: Result<(), Denied>) -> char {
    match outcome {
        Ok(()) => 'y',
        Err(Denied::Forbidden(_)) => 'f',
        Err(Denied::NotFound) => 'n',
    }
}

/// The expected results for each group of rules. There is one word per persona, in their order, and one letter per
/// visibility: private, shared, community, public. `y` means allowed, `f` 403 and `n` 404.
const TABLE: [(&str, &str); 9] = [
    ("get_image", "yyyy yyyy yyyy nyyy nnyy nnyy nnyy nnnn ffff"),
    (
        "download_image download_from_store",
        "yyyy yyyy ffff nyyy nnyy nnff nnff nnnn ffff",
    ),
    (
        "modify_image delete_image upload_image communitize_image set_image_location add_member \
         delete_member deactivate reactivate add_image",
        "yyyy yyyy ffff nfff nnff nnff nnff nnnn ffff",
    ),
    (
        "get_images get_image_location",
        "yyyy yyyy yyyy nfff nnff nnff nnff nnnn ffff",
    ),
    (
        "get_member get_members",
        "yyyy yyyy yyyy nyff nnff nnff nnff nnnn ffff",
    ),
    (
        "modify_member",
        "yyyy ffff ffff nyff nnff nnff nnff nnnn ffff",
    ),
    (
        "add_image_location",
        "yyyy yyyy ffff nfff nnff nnff nnyy nnnn ffff",
    ),
    (
        "fetch_image_location",
        "yyyy ffff ffff nfff nnff nnff nnyy nnnn ffff",
    ),
    (
        "publicize_image delete_image_location copy_image manage_image_cache list_cached_nodes",
        "yyyy ffff ffff nfff nnff nnff nnff nnnn ffff",
    ),
];

#[test]
fn image_rules_match_access_matrix() {
    let policy = Policy::defaults();
    let mut rules = 0;
    for (names, expected) in TABLE {
        for rule in names.split_whitespace() {
            rules += 1;
            for ((persona, context, is_member), letters) in
                personas().iter().zip(expected.split_whitespace())
            {
                let outcome: String = VISIBILITIES
                    .iter()
                    .map(|visibility| image(Some("own"), *visibility))
                    .map(|image| {
                        outcome_letter(image::check(&policy, rule, context, &image, *is_member))
                    })
                    .collect();
                assert_eq!(outcome, letters, "{rule} for {persona}");
            }
        }
    }
    assert_eq!(rules, 25, "the number of Glance's image rules under test");
}

#[test]
fn image_writes_need_no_get_image_permission() {
    let policy = Policy::defaults();
    let image = image(Some("own"), Visibility::Private);
    let writer = caller("own", &["member"]);
    for (rule, expected) in [
        ("upload_image", 'y'),
        ("delete_image", 'y'),
        ("get_image", 'n'),
        ("publicize_image", 'n'),
    ] {
        let outcome = image::check(&policy, rule, &writer, &image, false);
        assert_eq!(outcome_letter(outcome), expected, "{rule}");
    }
}

#[test]
fn ownerless_image_grants_no_owner_rights() {
    let policy = Policy::defaults();
    for (rule, expected) in [
        // An ownerless image is visible to everyone, but `get_image` allows it only if its visibility does.
        ("get_image", "yyyy nyyy nyyy nyyy nyyy nyyy nyyy nnnn ffff"),
        (
            "modify_image",
            "yyyy nfff nfff nfff nfff nfff nfff nnnn ffff",
        ),
    ] {
        for ((persona, context, is_member), letters) in
            personas().iter().zip(expected.split_whitespace())
        {
            let outcome: String = VISIBILITIES
                .iter()
                .map(|visibility| image(None, *visibility))
                .map(|image| {
                    outcome_letter(image::check(&policy, rule, context, &image, *is_member))
                })
                .collect();
            assert_eq!(outcome, letters, "{rule} for {persona}");
        }
    }
}

#[test]
fn listing_applies_get_image_rule() {
    let policy = Policy::defaults();
    for (persona, context, is_member) in personas() {
        for visibility in VISIBILITIES {
            let image = image(Some("own"), visibility);
            let shown = image::is_listed(&policy, &context, &image, is_member);
            let got = image::check(&policy, "get_image", &context, &image, is_member);
            assert_eq!(shown, got.is_ok(), "{persona} {visibility:?}");
        }
    }
}

#[test]
fn image_creation_policy_checks_owner_and_visibility() {
    let policy = Policy::defaults();
    // One word per owner: the caller's project, another project, and none. The letters are as in `TABLE`.
    for (persona, expected) in [
        ("admin", "yyyy yyyy yyyy"),
        ("owner member", "yyyf ffff ffff"),
        ("owner reader", "ffff ffff ffff"),
        ("nobody", "ffff ffff ffff"),
        ("system", "ffff ffff ffff"),
    ] {
        let personas = personas();
        let (_, context, _) = personas.iter().find(|(name, ..)| *name == persona).unwrap();
        let own = context.project_id.clone();
        for (owner, letters) in [own.as_deref(), Some("stranger"), None]
            .into_iter()
            .zip(expected.split_whitespace())
        {
            let outcome: String = VISIBILITIES
                .iter()
                .map(|visibility| {
                    outcome_letter(image::check_create(&policy, context, owner, *visibility))
                })
                .collect();
            assert_eq!(outcome, letters, "{persona} for {owner:?}");
        }
    }
}

#[test]
fn only_admins_publicize_images() {
    let policy = Policy::defaults();
    let image = image(Some("own"), Visibility::Private);
    for (persona, context, is_member) in personas() {
        let outcome: String = VISIBILITIES
            .iter()
            .map(|wanted| {
                outcome_letter(image::check_visibility(
                    &policy, &context, &image, is_member, *wanted,
                ))
            })
            .collect();
        let expected = match persona {
            "admin" => "yyyy",
            "owner member" => "yyyf",
            "owner reader" => "yyff",
            "system" => "ffff",
            _ => "nnnn",
        };
        assert_eq!(outcome, expected, "{persona}");
    }
}

#[test]
fn members_access_only_own_membership() {
    let policy = Policy::defaults();
    let image = image(Some("own"), Visibility::Shared);
    // One letter per member record: that of project `friend`, and that of another member.
    for (rule, persona, expected) in [
        ("get_member", "admin", "yy"),
        ("get_member", "owner member", "yy"),
        ("get_member", "owner reader", "yy"),
        ("get_member", "sharing member", "yn"),
        ("get_member", "other member", "nn"),
        ("get_member", "nobody", "nn"),
        ("modify_member", "admin", "yy"),
        ("modify_member", "owner member", "ff"),
        ("modify_member", "sharing member", "yn"),
        ("modify_member", "other member", "nn"),
        ("delete_member", "admin", "yy"),
        ("delete_member", "owner member", "yy"),
        ("delete_member", "owner reader", "ff"),
        ("delete_member", "sharing member", "fn"),
        ("delete_member", "other member", "nn"),
        ("delete_member", "system", "ff"),
    ] {
        let personas = personas();
        let (_, context, is_member) = personas.iter().find(|(name, ..)| *name == persona).unwrap();
        let outcome: String = ["friend", "third"]
            .iter()
            .map(|asked| {
                outcome_letter(image::check_member(
                    &policy, rule, context, &image, *is_member, asked,
                ))
            })
            .collect();
        assert_eq!(outcome, expected, "{rule} by {persona}");
    }
}

#[test]
fn project_level_rules_match_access_matrix() {
    let policy = Policy::defaults();
    for (rule, expected) in [
        ("get_images", "yyyyyyyff"),
        ("stores_info_detail", "yfffffyff"),
        ("tasks_api_access", "yffffffff"),
        ("cache_list", "yffffffff"),
        ("get_metadef_namespaces", "yyyyyyyff"),
        ("add_metadef_tag", "yffffffff"),
        ("get_task", "yyyyyyyyf"),
    ] {
        let outcome: String = personas()
            .iter()
            .map(|(_, context, _)| outcome_letter(image::check_project(&policy, rule, context)))
            .collect();
        assert_eq!(outcome, expected, "{rule}");
    }
}
