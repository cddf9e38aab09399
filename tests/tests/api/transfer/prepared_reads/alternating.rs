//! Tests that one connection can have prepared reads for several images.

use bytes::Bytes;
use glimpse_tests::{Node, Persona, Setup, random_bytes};
use serde_json::json;

use super::reader::{Reader, identity_headers, prepared_response_count};

/// Creates `count` cached images that differ in data and size, and returns their IDs and data.
async fn warm_images(node: &Node, owner: &Persona, count: u8) -> Vec<(String, Bytes)> {
    let client = node.client_of(owner);
    let mut images = Vec::new();
    for number in 0..count {
        let data = random_bytes(8192 + usize::from(number), number.into());
        let id = client.create_active(json!({}), data.clone()).await;
        client.download(&id).await.expect(200);
        images.push((id, data));
    }
    images
}

/// Reads a range of each image in turn. Returns how many of the responses were prepared.
async fn read_each(node: &Node, reader: &mut Reader, images: &[(String, Bytes)]) -> usize {
    let before = prepared_response_count(node).await;
    for (id, data) in images {
        reader.switch_to_data(id);
        let response = reader.get().await;
        assert!(response.body == data[100..4196], "{}", response.head);
        let range = format!("bytes 100-4195/{}", data.len());
        assert_eq!(response.header("content-range"), Some(range.as_str()));
    }
    (prepared_response_count(node).await - before) as usize
}

/// Reads the images in turn until prepared reads serve all of them.
async fn prepare_all(node: &Node, reader: &mut Reader, images: &[(String, Bytes)]) {
    for _ in 0..200 {
        if read_each(node, reader, images).await == images.len() {
            return;
        }
    }
    panic!("not every image got a prepared read");
}

#[tokio::test]
async fn connection_keeps_four_prepared_reads() {
    let node = Node::start().await;
    let owner = Persona::admin();
    let images = warm_images(&node, &owner, 5).await;
    let mut reader = Reader::for_download(&node, &images[0].0, "").await;
    prepare_all(&node, &mut reader, &images[..4]).await;
    assert_eq!(read_each(&node, &mut reader, &images[..4]).await, 4);
    prepare_all(&node, &mut reader, &images[1..]).await;
    assert!(read_each(&node, &mut reader, &images).await < 5);
}

#[tokio::test]
async fn deactivation_invalidates_only_that_images_prepared_read() {
    let node = Setup::trusted().start().await;
    let owner = Persona::member("p");
    let images = warm_images(&node, &owner, 2).await;
    let first = &images[0].0;
    let mut reader = Reader::for_download(&node, first, &identity_headers(&owner)).await;
    prepare_all(&node, &mut reader, &images).await;
    let admin = node.client_of(&Persona::admin());
    admin.post_action(first, "deactivate").await.expect(204);
    assert_eq!(read_each(&node, &mut reader, &images[1..]).await, 1);
    reader.switch_to_data(first);
    assert_eq!(reader.get().await.status, 403);
    prepare_all(&node, &mut reader, &images[1..]).await;
    reader.switch_to_data(first);
    assert_eq!(reader.get().await.status, 403);
}
