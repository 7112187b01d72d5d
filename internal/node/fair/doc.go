// Package fair keeps one store of a host from taking the CPU time or the memory of the others. Each store has a [Share].
//
// # CPU time
//
// Go's scheduler has no priorities, and does not say for whom it has worked. So a store's work is estimated from its traffic, and the
// [Governor] slows a store down by delaying that traffic.
//
//   - Nothing is delayed while only one store is in use, or while the scheduler runs goroutines on time.
//   - All stores have the same limit. So the store that does most is slowed first, and a store below the limit is not delayed.
//   - The limit is never below minRate, whatever else keeps the machine busy.
//   - A delay refuses nothing, and keeps the order of a store's traffic. One piece of work delays the next by at most burst/minRate.
//
// # The memory
//
// A Share counts the memory of a store's open requests. A [Meter] finds that in the bytes of a connection, because gRPC reads a whole
// request before a handler sees it. The count is an estimate. The caller decides what to do about it.
//
// What a Meter has counted is given back when its stream ends, or at the latest when the Meter is closed.
//
// The package knows nothing of stores or gRPC's services. Everything is safe for concurrent use.
package fair
