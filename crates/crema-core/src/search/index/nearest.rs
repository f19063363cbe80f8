//! The nearest vectors among the matches.
//!
//! ```text
//!   matches --HNSW: the best sketches--> candidates --codes--> lower bounds --floats, until the next bound is too far--> result
//! ```

use super::codes::{Codes, RoundedProbe, Row, cosines};
use super::live::LiveSegment;
use super::lookup::rows_of;
use super::segment::Doc;
use crate::operation::failure::Done;
use crate::operation::work::Work;
use crate::search::best::Best;
use crate::search::document::Documents;
use crate::search::syntax::query::Probe;
use crate::search::value::ordered;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Sketches choose so many candidates, and more for each neighbour, or for each step of EF_RUNTIME.
const LEAST_CANDIDATES: usize = 1000;
const CANDIDATES_PER_NEIGHBOUR: usize = 50;
/// They must leave out all but this part of the matches. Otherwise the search is exact.
const LEAST_GAIN: usize = 4;

struct Candidates<'a> {
    /// The position of their segment.
    segment: usize,
    codes: &'a Codes,
    rows: Vec<Row>,
}

/// Leaves so many in the matches of the segments. Returns their distances, in that order.
pub(super) fn keep(
    count: usize,
    probe: &Probe,
    (segments, matches): (&[LiveSegment], &mut [Vec<Doc>]),
    documents: Documents<'_>,
    work: &mut Work,
) -> Done<Vec<f64>> {
    let candidates = |(segment, docs): (usize, Vec<Doc>)| {
        let codes = segments[segment].segment.vectors.get(&probe.field)?;
        Some(Candidates { segment, codes, rows: rows_of(codes, docs) })
    };
    let mut all = Vec::from_iter(matches.iter_mut().map(std::mem::take).enumerate().filter_map(candidates));
    let wanted =
        count.max(probe.space.ef_runtime).saturating_mul(CANDIDATES_PER_NEIGHBOUR).saturating_add(LEAST_CANDIDATES);
    choose(wanted, probe, &mut all, work)?;

    let rows = all.iter().map(|some| some.rows.len()).sum();
    work.add(all.first().map_or(0, |some| rows * some.codes.work()))?;
    work.scratch.hold(rows * 16)?;
    let (rounded, mut bounds) = (RoundedProbe::of(probe), Vec::with_capacity(rows));
    for Candidates { segment, codes, rows } in &all {
        let place = |row: Row| (*segment as u32, codes.docs[usize::from(row)]);
        codes.lower_bounds(&rounded, rows, |row, least| bounds.push(Reverse((ordered(least), place(row)))));
    }

    let (mut bounds, mut nearest) = (BinaryHeap::from(bounds), BinaryHeap::new());
    while let Some(Reverse((least, place @ (segment, doc)))) = bounds.pop()
        && (nearest.len() < count || nearest.peek().is_some_and(|(farthest, _, _, _)| least <= *farthest))
    {
        let key = segments[segment as usize].segment.key(doc);
        if let Some(document) = documents.get(key, work)?
            && let Some(distance) = document.distance(probe, work)?
        {
            nearest.push((ordered(distance), key, place, distance.to_bits()));
        }
        if nearest.len() > count {
            nearest.pop();
        }
    }
    let mut nearest = Vec::from_iter(nearest.into_iter().map(|(.., place, distance)| (place, distance)));
    nearest.sort_unstable();
    nearest.iter().for_each(|((segment, doc), _)| matches[*segment as usize].push(*doc));
    Ok(nearest.into_iter().map(|(_, distance)| f64::from_bits(distance)).collect())
}

/// Of the rows with sketches, leaves the `wanted` best.
fn choose(wanted: usize, probe: &Probe, all: &mut [Candidates<'_>], work: &mut Work) -> Done {
    let sketched: usize = all.iter().filter(|some| some.codes.sketches.is_some()).map(|some| some.rows.len()).sum();
    if sketched / LEAST_GAIN < wanted {
        return Ok(());
    }
    work.add(sketched * probe.vector.len() / 512)?;
    let (cosines, mut best) = (cosines(probe.vector.len()), Best::new(wanted));
    for (position, Candidates { codes, rows, .. }) in all.iter_mut().enumerate() {
        let Some(sketches) = &codes.sketches else { continue };
        sketches.estimates(probe, &cosines, &std::mem::take(rows), |row, estimate| {
            best.push((ordered(estimate.into()), estimate.to_bits()), (position as u32, row), drop);
            best.limit().map_or(f32::INFINITY, |(_, bits)| f32::from_bits(*bits).min(f32::INFINITY))
        });
    }
    best.finish().into_iter().for_each(|(_, (position, row))| all[position as usize].rows.push(row));
    Ok(())
}
