//! Backups are taken apart and put together again, for a year of days.

use std::{cell::Cell, fs, io::Write as _};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use telegraft_object_store::{
    Location,
    shared::{Packer, Recipe, SharedFile, open_backup},
};
use telegraft_states::CHUNK_BYTES;

const CHUNKS: usize = 200;

fn archive(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, *content).unwrap();
    }
    archive.into_inner().unwrap()
}

#[tokio::test]
async fn each_day_uploads_little_and_the_packs_stay_about_as_large_as_the_data() {
    let folder = tempfile::tempdir().unwrap();
    let mut rng = SmallRng::seed_from_u64(1);
    let packs = folder.path().join("chunks-a.1");
    let file = folder.path().join("day.tar");
    fs::create_dir(&packs).unwrap();
    let mut data = vec![0_u8; CHUNKS * CHUNK_BYTES + 77];
    let mut recipe = Recipe::default();
    let mut whole = Vec::new();
    rng.fill(&mut data[..]);
    let uploaded = Cell::new(0);
    let upload = |file| {
        let SharedFile::Pack(name, content) = file else { panic!("there is no module") };
        uploaded.set(uploaded.get() + content.len());
        Ok(fs::write(packs.join(name), content)?)
    };
    for day in 0..365 {
        (0..3).for_each(|_| data[rng.random_range(0..CHUNKS * CHUNK_BYTES)] ^= 1);
        whole = archive(&[("backup.json", b"{}"), ("machine.db", &data), ("kept-1.db", &data[..20 * CHUNK_BYTES])]);
        let usable: Vec<usize> = (0..recipe.packs.len()).rev().collect();
        let mut packer = Packer::new(&recipe, &usable, &|_| true, &upload);
        whole.chunks(rng.random_range(5_000..90_000)).for_each(|part| packer.write_all(part).unwrap());
        recipe = packer.finish("a.1".to_owned(), 1).unwrap();
        let percent = uploaded.take() * 100 / data.len();
        let stored = recipe.packs.iter().map(|pack| pack.bytes).sum::<u64>();
        assert!(percent < if day == 0 { 101 } else { 5 }, "day {day}: {percent}%");
        assert!(stored < data.len() as u64 * 5 / 2, "day {day}: {stored}");
    }
    let location = Location::Folder(folder.path().to_owned());
    let mut written = Vec::new();
    recipe.write(&mut written).and_then(|()| fs::write(&file, &written)).unwrap();
    let content = open_backup(&location, "day.tar").await.unwrap();
    assert!(content.section(20_000, 50_000).read_to_end(u64::MAX).await.unwrap() == whole[20_000..70_000]);
    assert!(content.read_to_end(u64::MAX).await.unwrap() == whole);

    written[2000] ^= 1;
    fs::write(&file, written).unwrap();
    assert!(open_backup(&location, "day.tar").await.is_err_and(|error| error.to_string().contains("damaged")));
}

#[test]
fn the_packs_of_small_additions_are_merged() {
    let mut data = vec![0_u8; (CHUNKS + 40) * CHUNK_BYTES];
    let mut recipe = Recipe::default();
    SmallRng::seed_from_u64(1).fill(&mut data[..]);
    for day in 0..40 {
        let whole = archive(&[("backup.json", b"{}"), ("machine.db", &data[..(CHUNKS + day) * CHUNK_BYTES])]);
        let usable: Vec<usize> = (0..recipe.packs.len()).collect();
        let mut packer = Packer::new(&recipe, &usable, &|_| true, &|_| Ok(()));
        packer.write_all(&whole).unwrap();
        recipe = packer.finish("a.1".to_owned(), 1).unwrap();
    }
    assert!(recipe.packs.len() < 20, "{}", recipe.packs.len());
}
