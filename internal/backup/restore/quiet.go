package restore

import (
	"cmp"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

const (
	// A backup must stand still for the interval of its server, and then for as long again, within these bounds.
	minSlack, maxSlack = time.Second, 30 * time.Second
	// MaxQuiet limits the sum.
	MaxQuiet = 150 * time.Second
)

// Extent changes whenever a server writes to the backup of a store.
type Extent struct {
	Store archive.StoreID
	// end is the sum of the timelines' ends. objects leaves out the notes, which an operator writes too.
	revision, rank, end int64
	objects             int
}

// ExtentOf returns the extent of a listed store.
func ExtentOf(s *archive.Store) Extent {
	e := Extent{Store: s.ID, revision: s.Revision()}
	for _, t := range s.Timelines {
		if t.Trunk != nil {
			continue
		}
		e.rank, e.end = max(e.rank, t.Rank), e.end+t.End().Position
		e.objects += len(t.Logs)
		for _, b := range t.Bases {
			e.objects += len(b.Parts)
		}
	}
	return e
}

// QuietTime returns how long a backup must stand still before its server counts as gone. The interval is for a backup that names none.
func QuietTime(s *archive.Store, interval time.Duration) time.Duration {
	if len(s.Timelines) > 0 {
		settings, _ := s.Timelines[0].Settings()
		interval = cmp.Or(settings.Interval, interval)
	}
	if interval <= 0 {
		return maxSlack
	}
	return min(interval+min(interval+minSlack, maxSlack), MaxQuiet)
}
