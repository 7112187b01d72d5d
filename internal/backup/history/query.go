package history

import (
	"errors"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// Query asks for changes.
type Query struct {
	Keys Keys
	// The changes lie after Since, and up to Until. A zero Moment sets no bound.
	Since, Until source.Moment
	// Limit asks for the last so many items, or with Since for the first, unless NewestFirst is set. 0 is no limit.
	Limit       int64
	NewestFirst bool
	Detail      Detail
	// Item is called with each result. An error ends the query.
	Item func(Item) error
	// Status is told what is being read, and Note gets sentences for the user. Only FromSource needs them.
	Status, Note func(string)
}

// Detail says how much an Item has.
type Detail int

const (
	// Folded is like KeysOnly, but a deletion of many keys is one item.
	Folded Detail = iota
	// KeysOnly leaves the values out.
	KeysOnly
	// WithValues has the value of each change.
	WithValues
	// WithPrevious also has the value before it. It cannot be used with NewestFirst.
	WithPrevious
)

// Item is one change, or one deletion of many keys.
type Item struct {
	// Change is the oldest change of a deletion.
	Change   *historypb.Change
	Deletion *Deletion
	// Previous is the key's change before this one, if that was asked for and is known.
	Previous *historypb.Change
}

// Deletion sums up the deletes of an Item.
type Deletion struct {
	Keys int64
	// Last is the highest revision.
	Last int64
	// All keys have this prefix, and belong to this namespace. Either may be empty.
	Prefix, Namespace string
}

func (q *Query) hasSince() bool { return q.Since != source.Moment{} }

// wantsLast reports whether the query asks for the last items, oldest first.
func (q *Query) wantsLast() bool { return q.Limit > 0 && !q.hasSince() && !q.NewestFirst }

func (q *Query) keysOnly() bool { return q.Detail <= KeysOnly }

func (q *Query) diff() bool { return q.Detail == WithPrevious }

// folds reports whether a deletion of many keys is one item.
func (q *Query) folds() bool { return q.Detail == Folded && !q.Keys.Exact }

// errEnough ends a scan early.
var errEnough = errors.New("enough")
