package rewind

import "fmt"

// Counts has the number of keys for each action.
type Counts struct {
	Created   int `json:"created"`
	Changed   int `json:"changed"`
	Deleted   int `json:"deleted"`
	LeftAlone int `json:"left_alone"`
	Same      int `json:"same"`
	Kept      int `json:"kept,omitempty"`
}

// Add counts one key.
func (n *Counts) Add(action Action) {
	switch action {
	case CreatedAgain:
		n.Created++
	case ChangedBack:
		n.Changed++
	case Deleted:
		n.Deleted++
	case LeftAlone:
		n.LeftAlone++
	case AsItWas:
		n.Same++
	case NewerKept:
		n.Kept++
	}
}

// Summary describes a plan, or what was written of it.
type Summary struct {
	Revision int64  `json:"revision"`
	Timeline string `json:"timeline,omitempty"` // set if the backup has several
	Counts
	Keys         int   `json:"keys"`
	Transactions int   `json:"transactions"`
	Applied      bool  `json:"applied"`
	Header       int64 `json:"now,omitempty"` // the revision after the last transaction
	// Terminating counts the written keys that Kubernetes would delete again. LastGood is the revision that Plan.Advice names, if any.
	Terminating int   `json:"terminating,omitempty"`
	LastGood    int64 `json:"last_good_revision,omitempty"`
}

// Flags returns the flags that name the rewind's moment exactly.
func (s *Summary) Flags() string {
	if s.Timeline != "" {
		return fmt.Sprintf("--timeline %s --to %d", s.Timeline, s.Revision)
	}
	return fmt.Sprintf("--to %d", s.Revision)
}
