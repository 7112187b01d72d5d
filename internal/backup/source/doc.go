// Package source gives access to a store at a past moment.
//
// A Source has the past of one store: a continuous backup, or a snapshot. A Moment names a point of that past. A State is the store at
// that point. All readers of the past take these steps:
//
//	from, err := source.Find(ctx, source.Options{Name: "s3://bucket/prefix"})
//	defer from.Close()
//	state, err := from.Open(ctx, moment)
//	defer state.Close()
//
// Readers ask what a Source or a State has, and never of which kind it is. So a new kind needs only a file here that implements the
// interface kind, and a case in Find. advice.go has the remedy for each error.
//
// The package must not know flags, terminals or a running server.
//
// # Invariants
//
//   - Reading a source creates and changes nothing in its place.
//   - No option is ignored. Find refuses one that the source cannot honour.
//   - Where two stores or two histories could be meant, the package returns an error instead of a guess.
//
// A Source and a State are for one goroutine. The log of a State is safe for concurrent use.
package source
