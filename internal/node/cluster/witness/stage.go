package witness

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/storage/lineage"
)

// Stage says how far a member's history had got when it wrote a record.
type Stage struct {
	At       lineage.Point
	Revision int64
	// Changes counts the members that were ever added, and those that were removed. It shows a later pair even before its first write.
	Changes int
	// Forks has the IDs of the recoveries and forced starts that have removed members.
	Forks []uint64
	// Unended is the ID of the record's pact, unless that has ended. Only Stages sets it.
	Unended string
}

// sampledPacts limits the pacts that Stages reads.
const sampledPacts = 16

// Stages returns what the records of all pacts but one name. If there are many, it reads only some. It prefers the pacts that have not
// ended, because the newest is among those.
func (w Witness) Stages(ctx context.Context, except string) ([]Stage, error) {
	names, err := w.Place.List(ctx, w.folder())
	if err != nil {
		return nil, err
	}
	slices.Sort(names)
	var current, replaced []string
	for _, name := range names {
		pact, isFirst := strings.CutSuffix(name, fmt.Sprint("/", begun))
		if !isFirst || pact == except || CheckPact(pact) != nil {
			continue
		}
		if _, hasEnded := slices.BinarySearch(names, fmt.Sprint(pact, "/", ended)); hasEnded {
			replaced = append(replaced, pact)
		} else {
			current = append(current, pact)
		}
	}
	pacts := append(current, replaced...)
	var stages []Stage
	for _, pact := range pacts[:min(len(pacts), sampledPacts)] {
		data, _, err := w.read(ctx, pact)
		if err != nil {
			return nil, err
		}
		unended := pact
		if isRecord(data[ended]) {
			unended = ""
		}
		for _, one := range data {
			var r record
			if json.Unmarshal(one, &r) == nil && r.At != "" {
				at := lineage.ParsePoint(r.At)
				stages = append(stages, Stage{At: at, Revision: max(r.Revision, at.Reached()), Changes: r.Changes, Forks: r.Forks, Unended: unended})
			}
		}
	}
	return stages, nil
}
