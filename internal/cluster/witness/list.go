package witness

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
)

const (
	// sampledPacts limits the pacts that Pacts reads.
	sampledPacts = 16
	// pactsAtOnce leaves some of maxCalls to a claim.
	pactsAtOnce = 4
)

// Pacts returns the cluster's pacts. If there are many, it reads only some. It prefers the pacts that have not ended, because the
// newest is among those.
func (w Witness) Pacts(ctx context.Context) ([]oldcopy.Pact, error) {
	names, err := w.Place.List(ctx, w.folder())
	if err != nil {
		return nil, err
	}
	slices.Sort(names)
	var current, replaced []string
	for _, name := range names {
		pact, isFirst := strings.CutSuffix(name, fmt.Sprint("/", begun))
		if !isFirst || CheckPact(pact) != nil {
			continue
		}
		if _, hasEnded := slices.BinarySearch(names, fmt.Sprint(pact, "/", ended)); hasEnded {
			replaced = append(replaced, pact)
		} else {
			current = append(current, pact)
		}
	}
	ids := append(current, replaced...)
	var pacts []oldcopy.Pact
	for some := range slices.Chunk(ids[:min(len(ids), sampledPacts)], pactsAtOnce) {
		read, errs := make([]oldcopy.Pact, len(some)), make([]error, len(some))
		var reading sync.WaitGroup
		for i, id := range some {
			reading.Go(func() { read[i], errs[i] = w.Look(ctx, id) })
		}
		reading.Wait()
		if err := cmp.Or(errs...); err != nil {
			return nil, err
		}
		pacts = append(pacts, read...)
	}
	return pacts, nil
}
