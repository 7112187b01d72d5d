package damage

// Harm says what a damaged entry costs. A higher Harm is worse.
type Harm int

const (
	// Unneeded is a value that is compacted, or that belongs to no key.
	Unneeded Harm = iota
	// Old is a version that was overwritten or deleted. Snapshots and reads of the past need it until a compaction.
	Old
	// Current is the present value of a key.
	Current
	// Unreadable is an entry with damage outside of its value. The server may not start again.
	Unreadable
)

// Entry is a damaged entry of a log. Its Value is zero if no key is known.
type Entry struct {
	Position int64
	Value
	Harm Harm
}
