package load

import (
	"slices"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

// WayToDisk lists the loads that measure the cost of durable writes on a single server.
func WayToDisk() []Load {
	const minute = time.Minute
	without := map[string]string{server.Null: noDisk}
	return []Load{
		byName("create-100"),
		{Name: "delete-100", Timeout: 2 * minute, run: deletes, Without: without, Measures: []Measure{
			{"delete-100.rate", "write throughput (deletes), 100 clients", PerSecond},
			{"delete-100.p99", "", Seconds},
		}},
		byName("create-1"),
		{Name: "written-slow", Timeout: 2 * minute, run: writtenSlowly, Without: without, Measures: []Measure{
			{"written-slow.cpu", "CPU time per put, at 20 puts per second", Seconds},
			{"written-slow.small", "bytes written to disk per put of 300 B, at 20 puts per second", Bytes},
			{"written-slow.small-running", "", Bytes},
			{"written-slow.put", "bytes written to disk per put of 1 KiB, at 20 puts per second", Bytes},
			{"written-slow.put-running", "", Bytes},
		}},
		{Name: "written-1", Timeout: 2 * minute, run: writtenByOne, Without: without, Measures: []Measure{
			{"written-1.put", "bytes written to disk per put, 1 client at full speed", Bytes},
		}},
		{Name: "written-100", Timeout: 2 * minute, run: writtenByMany, Without: without, Measures: []Measure{
			{"written-100.put", "bytes written to disk per put, 100 clients at full speed", Bytes},
			{"written-100.used", "disk space used by an idle server after 50,000 puts", Bytes},
		}},
		{Name: "lifecycle", Timeout: 2 * minute, run: lifecycle, Without: without, Measures: []Measure{
			{"lifecycle.created", "resident memory after 10,000 creates", Bytes},
			{"lifecycle.anonymous", anonymousTitle, Bytes},
			{"lifecycle.deleted", "anonymous memory after those keys were listed, updated and deleted", Bytes},
		}},
		{Name: "killed", Timeout: 10 * minute, run: killed, Without: without, Measures: []Measure{
			{"killed.serving", "startup time with 1,000,000 keys of 128 B, after kill -9 under load", Seconds},
		}},
	}
}

// byName returns the load with the given name from All(). It panics if there is none.
func byName(name string) Load {
	all := All()
	return all[slices.IndexFunc(all, func(l Load) bool { return l.Name == name })]
}
