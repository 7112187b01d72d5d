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
	// sampledPacts limits the pacts that Sample reads.
	sampledPacts = 16
	// pactsAtOnce keeps the reads of their records below maxCalls.
	pactsAtOnce = 4
)

// Sample returns the cluster's pacts. If there are many, it reads only some. It prefers the pacts that have not ended, because the
// newest is among those.
func (w Witness) Sample(ctx context.Context) ([]oldcopy.Pact, error) {
	current, replaced, err := w.list(ctx)
	if err != nil {
		return nil, err
	}
	ids := append(current, replaced...)
	return w.lookAt(ctx, ids[:min(len(ids), sampledPacts)])
}

// All returns all pacts of the cluster, and fails if a first or a last record is damaged. It does not read those pacts again that had ended
// in an earlier result. After an error it returns the pacts that it has, so that the next call gets further.
func (w Witness) All(ctx context.Context, earlier []oldcopy.Pact) ([]oldcopy.Pact, error) {
	unread, replaced, err := w.list(ctx)
	if err != nil {
		return earlier, err
	}
	known := map[string]oldcopy.Pact{}
	for _, p := range earlier {
		known[p.ID] = p
	}
	var pacts []oldcopy.Pact
	for _, id := range replaced {
		if p := known[id]; p.Ended {
			pacts = append(pacts, p)
		} else {
			unread = append(unread, id)
		}
	}
	read, err := w.lookAt(ctx, unread)
	for _, p := range read {
		if _, listedAsEnded := slices.BinarySearch(replaced, p.ID); !p.Known || listedAsEnded && !p.Ended {
			return pacts, fmt.Errorf("a record of the pact %s in %s is damaged", p.ID, w.Place)
		}
	}
	return append(pacts, read...), err
}

// list returns the IDs of the pacts without a last record, and of those with one.
func (w Witness) list(ctx context.Context) (current, replaced []string, _ error) {
	names, err := w.Place.List(forListing(ctx), w.folder())
	if err != nil {
		return nil, nil, err
	}
	slices.Sort(names)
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
	slices.Sort(replaced)
	return current, replaced, nil
}

// lookAt reads pacts until one fails.
func (w Witness) lookAt(ctx context.Context, ids []string) (pacts []oldcopy.Pact, _ error) {
	for some := range slices.Chunk(ids, pactsAtOnce) {
		read, errs := make([]oldcopy.Pact, len(some)), make([]error, len(some))
		var reading sync.WaitGroup
		for i, id := range some {
			reading.Go(func() { read[i], errs[i] = w.Look(forListing(ctx), id) })
		}
		reading.Wait()
		if err := cmp.Or(errs...); err != nil {
			return pacts, err
		}
		pacts = append(pacts, read...)
	}
	return pacts, nil
}
