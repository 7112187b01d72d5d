package metrics

import "github.com/keelson-io/keelson/internal/damage"

// addDamage adds the metrics of damaged entries and of the patrol. They are all 0 if stats is nil.
func addDamage(f *set, stats func() damage.Stats) {
	if stats == nil {
		stats = func() damage.Stats { return damage.Stats{} }
	}
	f.gauge("keelson_damaged_entries", "The number of entries in the store's log of changes that this server knows to be damaged. The server's log messages identify them.", func() float64 { return float64(stats().Damaged) })
	f.counter("keelson_damaged_entries_found_total", "The total number of damaged entries that this server has found and could not repair immediately.", func() float64 { return float64(stats().Found) })
	f.counter("keelson_damaged_entries_healed_total", "The total number of damaged entries that this server has replaced with intact copies from other members or a backup.", func() float64 { return float64(stats().Healed) })
	f.gauge("keelson_unchecked_position", "The log position up to which entries may lack checksums, because an older Keelson wrote them. 0 once all entries have checksums.", func() float64 { return float64(stats().Unchecked) })
	f.gauge("keelson_patrol_interval_seconds", "The time between two rounds of the patrol, the background scan that checks the stored data for corruption (--patrol-interval). 0 if the patrol is off.", func() float64 { return stats().Interval.Seconds() })
	f.gauge("keelson_patrol_last_round_timestamp_seconds", "The Unix time at which the patrol, the background scan for corruption, last finished reading the whole log. 0 until the first round after a start has finished.", func() float64 { return float64(stats().LastRound) })
}
