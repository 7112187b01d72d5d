// Package units reads and writes quantities as people spell them: 7d, 8GiB, "1 key".
//
// A text that Go's own parser accepts keeps its meaning. An ambiguous text, such as 1M for a duration or 1,5GB, is refused.
// The package must not know the rest of the project. It has no state.
package units
