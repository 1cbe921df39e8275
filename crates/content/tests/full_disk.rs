//! Tests with a full file system. Mounting it needs root.

use std::fs::{self, File};
use std::io::Write as _;

use test_support::server::serve;
use test_support::small_disk::SmallDisk;
use ticketlock_content::refcount::{Operation, OperationResult, RefCountManager};
use ticketlock_content::{ClientConfig, FileStorage, Node};

/// Goal: references can be added and removed while the disk is full.
#[test]
fn references_change_while_the_disk_is_full() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let _disk = SmallDisk::mount_for_few_files(folder.path());
    let counts = RefCountManager::new(FileStorage::open(folder.path().join("counts")).expect("opened"));
    let pull = |id: &str, node| counts.update_ref_count(Operation::Pull, id, node, OperationResult::Success);
    // A process that is killed can leave an incomplete file.
    fs::write(folder.path().join("counts/reserve"), "").expect("written");
    pull("r", "a").expect("counted");
    let mut filling = File::create(folder.path().join("filling")).expect("created");
    while filling.write_all(&[0; 4096]).is_ok() {}
    for number in 0..100 {
        let node = format!("node-{number}");
        assert!(counts.join("r", &node).expect("joined").is_some());
        assert_eq!(counts.release("r", &node).expect("released").count(), 1);
    }
}

/// Goal: content can be deleted if the file system has no space for new files.
#[tokio::test(flavor = "multi_thread")]
async fn full_disk_can_be_cleaned_up() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let config = ClientConfig::new(format!("http://{}", serve().await), "node-a");
    let open = || Node::builder(config.clone(), folder.path()).open().expect("opened");
    let _disk = SmallDisk::mount_for_few_files(folder.path());
    let node = open();
    let mut writer = node.pull("r").open().await.expect("opened");
    writer.write(b"content").expect("written");
    writer.commit().await.expect("committed");
    writer.close().await.expect("closed");
    node.release("r").await.expect("released");
    let is_full = |number: u32| File::create(folder.path().join(number.to_string())).is_err();
    assert!((0..1_000).any(is_full), "the number of files is limited");
    assert_eq!(open().clean_up().await.expect("cleaned up"), ["r"]);
}
