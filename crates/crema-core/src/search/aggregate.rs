//! Runs the steps of FT.AGGREGATE on the rows of all shards. Only groups and sorted rows stay in memory.

use super::best::Best;
use super::syntax::stages::{Function, Reducer, Stage};
use super::value::{Properties, Value};
use crate::operation::failure::Done;
use crate::operation::work::Work;
use std::collections::BTreeMap;

pub(crate) type Sink<'s> = &'s mut dyn FnMut(Properties, &mut Work) -> Done;

/// Gives the results to `sink`. If the last step that changes their number is a limit, returns the number before it.
pub(crate) fn run(
    stages: &[Stage],
    rows: &mut dyn Iterator<Item = Properties>,
    work: &mut Work,
    sink: Sink<'_>,
) -> Done<Option<usize>> {
    let Some((last, earlier)) = stages.split_last() else {
        for row in rows {
            sink(row, work)?;
        }
        return Ok(None);
    };
    match last {
        Stage::Apply(expression, name) => run(earlier, rows, work, &mut |mut row, work| {
            row.set(name, expression.evaluate(&row, work)?);
            sink(row, work)
        }),
        Stage::Filter(expression) => {
            let mut filter = |row, work: &mut Work| {
                if expression.evaluate(&row, work)?.is_true() { sink(row, work) } else { Ok(()) }
            };
            run(earlier, rows, work, &mut filter).map(|_| None)
        }
        Stage::Arrange(keys, wanted) => {
            let wanted = wanted.clone().unwrap_or(0..usize::MAX);
            let (mut best, mut count) = (Best::<(Vec<u8>, usize), Properties>::new(wanted.end), 0);
            run(earlier, rows, work, &mut |row, work| {
                let order = order_of(&row, keys.iter().map(|key| (&key.name[..], key.descends)), work)?;
                count += 1;
                work.scratch.hold(order.len() + row.bytes())?;
                best.push((order, count), row, |((order, _), row)| work.scratch.free(order.len() + row.bytes()));
                Ok(())
            })?;
            best.finish().into_iter().skip(wanted.start).try_for_each(|(_, row)| sink(row, work)).map(|()| Some(count))
        }
        Stage::Group(keys, reducers) => {
            let mut groups = BTreeMap::<Vec<u8>, (Properties, Vec<Tally>)>::new();
            run(earlier, rows, work, &mut |row, work| {
                let id = order_of(&row, keys.iter().map(|key| (&key[..], false)), work)?;
                if !groups.contains_key(&id) {
                    work.scratch.hold(2 * id.len() + size_of::<Tally>() * (1 + keys.len() + reducers.len()))?;
                }
                let own = || Properties(keys.iter().map(|key| (key.clone(), row.get(key).clone())).collect());
                let (_, tallies) = groups.entry(id).or_insert_with(|| (own(), vec![Tally::default(); reducers.len()]));
                tallies.iter_mut().zip(reducers).try_for_each(|(tally, reducer)| tally.add(reducer, &row, work))
            })?;
            for (mut row, tallies) in groups.into_values() {
                work.add(reducers.len() * (keys.len() + reducers.len()))?;
                tallies
                    .into_iter()
                    .zip(reducers)
                    .for_each(|(tally, reducer)| row.set(&reducer.name, tally.finish(&reducer.function)));
                sink(row, work)?;
            }
            Ok(None)
        }
    }
}

fn order_of<'k>(row: &Properties, keys: impl Iterator<Item = (&'k [u8], bool)>, work: &mut Work) -> Done<Vec<u8>> {
    let (mut order, mut scratch) = (Vec::new(), work.scratch);
    for (value, descends) in keys.map(|(name, descends)| (row.get(name), descends)) {
        work.add(Work::LOOKUP + row.0.len() + value.bytes() / Work::BYTES_PER_UNIT)?;
        scratch.hold(value.bytes())?;
        value.append_order(descends, &mut order);
    }
    Ok(order)
}

/// What one reducer has seen of one group.
#[derive(Clone, Default)]
struct Tally {
    rows: usize,
    numbers: Vec<f64>,
    /// By their order.
    values: BTreeMap<Vec<u8>, Value>,
}

impl Tally {
    fn add(&mut self, reducer: &Reducer, row: &Properties, work: &mut Work) -> Done {
        self.rows += 1;
        let value = reducer.input.as_ref().map_or(&Value::Null, |name| row.get(name));
        work.add(row.0.len() + value.bytes() / Work::BYTES_PER_UNIT)?;
        let order = match &reducer.function {
            Function::First(by) => {
                let order = order_of(row, by.iter().map(|by| (&by.name[..], by.descends)), work)?;
                self.values.keys().all(|first| order < *first).then_some(order).inspect(|_| self.values.clear())
            }
            Function::CountDistinct | Function::ToList => Some(value.order(false)).filter(|_| *value != Value::Null),
            _ => {
                value
                    .number()
                    .map(|number| work.scratch.hold(size_of::<f64>()).map(|()| self.numbers.push(number)))
                    .transpose()?;
                None
            }
        };
        if let Some(order) = order.filter(|order| !self.values.contains_key(order)) {
            work.scratch.hold(order.len() + 2 * value.bytes())?;
            self.values.insert(order, value.clone());
        }
        Ok(())
    }

    fn finish(mut self, function: &Function) -> Value {
        let (numbers, count) = (self.numbers.iter().copied(), self.numbers.len() as f64);
        let mean = numbers.clone().sum::<f64>() / count;
        Value::Number(match function {
            Function::Count => self.rows as f64,
            Function::CountDistinct => self.values.len() as f64,
            Function::Sum => numbers.sum(),
            Function::Min => numbers.fold(f64::INFINITY, f64::min),
            Function::Max => numbers.fold(f64::NEG_INFINITY, f64::max),
            Function::Average => mean,
            Function::Deviation if count < 2.0 => 0.0,
            Function::Deviation => (numbers.map(|x| (x - mean) * (x - mean)).sum::<f64>() / (count - 1.0)).sqrt(),
            Function::Quantile(part) => {
                self.numbers.sort_by(f64::total_cmp);
                self.numbers.get(((part * count).ceil() as usize).saturating_sub(1)).copied().unwrap_or(f64::NAN)
            }
            Function::ToList => return Value::List(self.values.into_values().collect()),
            Function::First(_) => return self.values.into_values().next().unwrap_or_default(),
        })
    }
}
