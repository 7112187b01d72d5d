// Package usage tells what fills a store and who uses it. It implements the service keelson.v1.Usage, and the metrics by prefix.
// It knows neither SQL nor flags.
//
// Space is added up on request, from one immutable index (space.go). Everything else comes from Counters, which are always on.
//
//   - Counting waits for nothing but short locks. It allocates only for a new name, a new period or a sample.
//   - The number of counted names and the length of each are limited. What does not fit is still part of the totals.
//   - Counters that see nothing for as long as they remember give their memory back, and then have no timer.
//   - Every server counts every write of the store. It counts only the clients that are connected to it.
//   - A store has one walk of its index at a time. A walk holds no lock that a write needs.
//   - An answer for a user other than root is built only from keys that the user may read, and from the user's own calls.
package usage
