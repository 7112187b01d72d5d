package mvcc

// Range is the set of keys in [Start, End). An empty End means no upper bound.
type Range struct {
	Start, End string
}

// NewRange converts etcd's key and range_end to a Range. An empty range_end selects only the key. A range_end of one zero byte means no
// upper bound.
func NewRange(key, rangeEnd []byte) Range {
	switch {
	case len(rangeEnd) == 0:
		end := string(key) + "\x00"
		return Range{Start: end[:len(key)], End: end}
	case len(rangeEnd) == 1 && rangeEnd[0] == 0:
		return Range{Start: string(key)}
	}
	return Range{Start: string(key), End: string(rangeEnd)}
}

// Everything is the range of all keys.
var Everything = Range{}

func (r Range) beforeEnd(key string) bool { return r.End == "" || key < r.End }

// Contains reports whether key is in the range.
func (r Range) Contains(key string) bool { return key >= r.Start && r.beforeEnd(key) }

// single reports whether the range can hold only one key.
func (r Range) single() bool {
	return len(r.End) == len(r.Start)+1 && r.End[len(r.Start)] == 0 && r.End[:len(r.Start)] == r.Start
}

// Version describes one version of a key, without its value. etcd calls this a revision of the key. A Version is immutable.
type Version struct {
	// Main is etcd's mod_revision. Sub numbers the changes within that revision, from 0.
	Main int64
	Sub  int32
	// Size is the length of the value in bytes.
	Size int32
	// Create is etcd's create_revision: the revision of the put that created the key.
	Create int64
	// Count is etcd's version: 1 for the put that creates the key, 0 for a tombstone.
	Count int64
	// Lease is the id of the lease that the key is attached to, or 0.
	Lease int64
	// Position is the log position of the value.
	Position int64
}

// Tombstone reports whether the key was deleted by this version.
func (v *Version) Tombstone() bool { return v.Count == 0 }

// Event is one change of a key. An Event must not be modified after it is published.
type Event struct {
	Key   string
	Value []byte
	Version
	// Replaces is the previous version. It is nil if the key did not exist, or if that version is no longer known. It must not point
	// into a list of older versions: the event would then keep the whole list in memory after a compaction.
	Replaces *Version
}

// Prev returns the previous version, or the zero Version if Event.Replaces is nil.
func (e *Event) Prev() Version {
	if e.Replaces == nil {
		return Version{}
	}
	return *e.Replaces
}
