// Package witness keeps the records by which the two members of a pair decide who goes on alone. drivers/raft/PAIR.md has the rules.
// The package must not know Raft, or the flags.
//
// # Format, version 1
//
// A record is a line of JSON under the name witness-v1/CLUSTER/PACT/NUMBER. CLUSTER is 16 hex digits. The objects
// witness-v1/probe and witness-v1/races/ID serve only to test the place. Nothing is ever changed or removed.
// A record's field "order" has a version of its own. Release 0.5 ignores the field, and this release ignores a version that it does not know.
// internal/destination/dir_create.go says how an object lies in a directory.
package witness

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/lineage"
)

const folder = "witness-v1/"

// The numbers of a pact's records.
const (
	begun = 1 + iota
	claimed
	ended
)

// record is the content of a record. The token decides who wins, and the fields of oldcopy.Stage show old copies. The rest is for people.
type record struct {
	Says  string `json:"says"`
	By    string `json:"by"`
	Token string `json:"token,omitempty"`

	At       string   `json:"at,omitempty"`
	Revision int64    `json:"revision,omitempty"`
	Changes  int      `json:"changes,omitempty"`
	Forks    []uint64 `json:"forks,omitempty"`
	// Order has an order. It is decoded apart, so that a later version cannot make the whole record unreadable.
	Order json.RawMessage `json:"order,omitempty"`
}

// order has the fields that release 0.5 lacks, and ignores.
type order struct {
	Version   int      `json:"version"`
	Index     uint64   `json:"index,omitempty"`
	Remembers []memory `json:"remembers,omitempty"`
}

type memory struct {
	ID    string `json:"pact"`
	Token string `json:"token,omitempty"`
}

const (
	orderVersion = 1
	// maxRemembered keeps a record below MaxRecord.
	maxRemembered = 4
)

// Witness is one member's access to the records of its cluster.
type Witness struct {
	Place   *Place
	Cluster uint64
	// Name is the member's name. Each record names its Stage.
	Name  string
	Stage oldcopy.Stage
}

var pactForm = regexp.MustCompile(`^[A-Z2-7]{26,64}$`)

// CheckPact refuses an ID that Begin cannot have made. IDs come from the partner too, and become part of a path.
func CheckPact(id string) error {
	if !pactForm.MatchString(id) {
		return fmt.Errorf("%.80q is not the ID of a pact", id)
	}
	return nil
}

func (w Witness) folder() string { return fmt.Sprintf("%s%016x/", folder, w.Cluster) }

func (w Witness) path(pact string, number int) string {
	return fmt.Sprintf("%s%s/%d", w.folder(), pact, number)
}

func (w Witness) create(ctx context.Context, pact string, number int, r record) error {
	r.By = fmt.Sprintf("%.256s", w.Name)
	if s := w.Stage; s.At.Known {
		r.At, r.Revision, r.Changes, r.Forks = s.At.String(), s.Revision, s.Changes, s.Forks
		if s.Ordered {
			r.Order = encodeOrder(s)
		}
	}
	data, err := json.Marshal(r)
	if err = errors.Join(err, CheckPact(pact)); err != nil {
		return err
	}
	return w.Place.Create(ctx, w.path(pact, number), append(data, '\n'))
}

func encodeOrder(s oldcopy.Stage) json.RawMessage {
	o := order{Version: orderVersion, Index: s.Index}
	for _, m := range s.Remembers[max(len(s.Remembers)-maxRemembered, 0):] {
		if !pactForm.MatchString(m.Token) { // a token has the form of an ID, and may come from the partner
			m.Token = ""
		}
		o.Remembers = append(o.Remembers, memory(m))
	}
	data, _ := json.Marshal(o) // it has only numbers and strings
	return data
}

func unlessTaken(err error) error {
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// Begin creates the first record of a new pact, and returns its ID. No ID is tried twice, because a late attempt could land in
// a place that was emptied since. The replaced pacts must have passed CheckPact, and the newest come last.
func (w Witness) Begin(ctx context.Context, replaces ...oldcopy.Memory) (string, error) {
	pact := rand.Text()
	w.Stage.Remembers = replaces
	if err := unlessTaken(w.create(ctx, pact, begun, record{Says: "both members have all writes"})); err != nil {
		return "", err
	}
	return pact, nil
}

// End records that a pact is out of date.
func (w Witness) End(ctx context.Context, pact string) error {
	return unlessTaken(w.create(ctx, pact, ended, record{Says: "this pact is replaced"}))
}

// Replace spends a pact that a new one has replaced, and ends it unless a stranger has won it.
func (w Witness) Replace(ctx context.Context, old oldcopy.Memory) error {
	p, err := w.Spend(ctx, old.ID)
	if err != nil || !p.Spent() && !p.WonBy(old.Token) {
		return err
	}
	return w.End(ctx, old.ID)
}

// Overrule spends a pact that a recovery has given up, and ends it whoever has won it.
func (w Witness) Overrule(ctx context.Context, pact string) error {
	if _, err := w.Spend(ctx, pact); err != nil {
		return err
	}
	return w.End(ctx, pact)
}

// Spend makes sure that nobody wins a pact that is still open.
func (w Witness) Spend(ctx context.Context, pact string) (oldcopy.Pact, error) {
	return w.Claim(ctx, pact, oldcopy.Nobody)
}

// Claim tries to win a pact. It may be repeated with the same token.
func (w Witness) Claim(ctx context.Context, pact, token string) (oldcopy.Pact, error) {
	err := w.create(ctx, pact, claimed, record{Says: "this pact is used", Token: token})
	if unlessTaken(err) != nil {
		return oldcopy.Pact{}, err
	}
	s, failed := w.Look(ctx, pact)
	if err != nil && failed == nil && s.WonBy(token) {
		// An earlier attempt has made the record. It may have landed in an emptied place, just after the first record was read.
		return w.Look(ctx, pact)
	}
	return s, failed
}

// read returns the records of a pact by their numbers, and whether it is claimed. It reads all at once.
func (w Witness) read(ctx context.Context, pact string) (data [ended + 1][]byte, isClaimed bool, _ error) {
	if err := CheckPact(pact); err != nil {
		return data, false, err
	}
	var errs [ended + 1]error
	var reading sync.WaitGroup
	for number := begun; number <= ended; number++ {
		reading.Go(func() { data[number], errs[number] = w.Place.Read(ctx, w.path(pact, number)) })
	}
	reading.Wait()
	for _, err := range errs {
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return data, false, err
		}
	}
	return data, errs[claimed] == nil, nil
}

// Look returns what the records say of a pact.
func (w Witness) Look(ctx context.Context, pact string) (oldcopy.Pact, error) {
	data, isClaimed, err := w.read(ctx, pact)
	if err != nil {
		return oldcopy.Pact{}, err
	}
	first, claim, last := decode(data[begun]), decode(data[claimed]), decode(data[ended])
	// Some proxies answer every request with a page of their own. That must not end a pact, or stand for one.
	return oldcopy.Pact{
		ID: pact, Known: first.Says != "", Ended: last.Says != "", Claimed: isClaimed, Claimant: claim.By, Token: claim.Token,
		Begin: first.stage(), Claim: claim.stage(), End: last.stage(),
	}, nil
}

// decode returns the zero record for a damaged one. So nobody wins a damaged claim.
func decode(data []byte) (r record) {
	if json.Unmarshal(data, &r) != nil {
		return record{}
	}
	return r
}

// order returns the zero order if the record has none of a known version.
func (r record) order() (o order) {
	if json.Unmarshal(r.Order, &o) != nil || o.Version != orderVersion {
		return order{}
	}
	return o
}

func (r record) stage() oldcopy.Stage {
	if r.At == "" {
		return oldcopy.Stage{}
	}
	at, o := lineage.ParsePoint(r.At), r.order()
	s := oldcopy.Stage{At: at, Revision: max(r.Revision, at.Reached()), Changes: r.Changes, Forks: r.Forks, Ordered: o.Version != 0, Index: o.Index}
	for _, m := range o.Remembers {
		s.Remembers = append(s.Remembers, oldcopy.Memory(m))
	}
	return s
}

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
