// Package moments checks that the past moments of a continuous backup equal a model. It reads the backup as the commands do.
//
// # What must hold
//
//   - Verify finds no fault in any timeline of the store.
//   - The newest moment is the model's last revision.
//   - From the first base on, the backup has every revision that was committed within the retention, by the true time.
//     If the leader changes during that base, both may upload one. The base of the timeline that goes on counts then.
//   - A sample of revisions equals the model in keys, values, revisions, versions and leases. It includes the ends of each span.
//   - If all clocks were right, a time stands for a revision that the store may have had then.
//
// The model covers one era. The place may also hold other stores, and timelines from before a restore, with the same revisions.
// The newest timeline belongs to the era. An older one belongs to it if its last moment equals the model. So wrong data at the end
// of an older timeline show only as a gap, and not at all in the era's first timeline.
package moments
