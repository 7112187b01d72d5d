package witness

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"sync"

	"github.com/keelson-io/keelson/internal/storage/lineage"
)

const folder = "witness-v1/"

// The numbers of a pact's records.
const (
	begun = 1 + iota
	claimed
	ended
)

// record is the content of a record. The token decides who wins, and the fields of Stage show old copies. The rest is for people.
type record struct {
	Says  string `json:"says"`
	By    string `json:"by"`
	Token string `json:"token,omitempty"`

	At       string   `json:"at,omitempty"`
	Revision int64    `json:"revision,omitempty"`
	Changes  int      `json:"changes,omitempty"`
	Forks    []uint64 `json:"forks,omitempty"`
}

// Witness is one member's access to the records of its cluster.
type Witness struct {
	Place   Place
	Cluster uint64
	// Name is the member's name. Each record names its Stage.
	Name  string
	Stage Stage
}

// Standing is what the records say of a pact.
type Standing struct {
	// Known is set if this place is the pact's witness.
	Known bool
	// Claimant and Token are those of the claim, if there is one.
	Claimed         bool
	Claimant, Token string
	// At is where the claimant's store was. It says nothing of the writes that followed.
	At lineage.Point
	// Ended is set if a later pact or a recovery has replaced this one.
	Ended bool
}

// Open reports whether either member could still win the pact.
func (s Standing) Open() bool { return s == Standing{Known: true} }

// nobody is the token of Spend. No member has it.
const nobody = "nobody"

// Spent reports whether the pact is used up without a winner.
func (s Standing) Spent() bool { return s.Token == nobody }

// WonBy reports whether the member with the token has won.
func (s Standing) WonBy(token string) bool {
	return s.Known && !s.Ended && token != "" && s.Token == token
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
	}
	data, err := json.Marshal(r)
	if err = errors.Join(err, CheckPact(pact)); err != nil {
		return err
	}
	return w.Place.Create(ctx, w.path(pact, number), append(data, '\n'))
}

func unlessTaken(err error) error {
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// Begin creates the first record of a new pact, and returns its ID. No ID is tried twice, because a late attempt could land in
// a place that was emptied since.
func (w Witness) Begin(ctx context.Context) (string, error) {
	pact := rand.Text()
	if err := unlessTaken(w.create(ctx, pact, begun, record{Says: "both members have all writes"})); err != nil {
		return "", err
	}
	return pact, nil
}

// End records that a pact is out of date.
func (w Witness) End(ctx context.Context, pact string) error {
	return unlessTaken(w.create(ctx, pact, ended, record{Says: "this pact is replaced"}))
}

// Spend makes sure that nobody wins a pact that is still open.
func (w Witness) Spend(ctx context.Context, pact string) (Standing, error) {
	return w.Claim(ctx, pact, nobody)
}

// Claim tries to win a pact. It may be repeated with the same token.
func (w Witness) Claim(ctx context.Context, pact, token string) (Standing, error) {
	err := w.create(ctx, pact, claimed, record{Says: "this pact is used", Token: token})
	if unlessTaken(err) != nil {
		return Standing{}, err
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

// Look returns the standing of a pact.
func (w Witness) Look(ctx context.Context, pact string) (Standing, error) {
	data, isClaimed, err := w.read(ctx, pact)
	if err != nil {
		return Standing{}, err
	}
	var claim record
	_ = json.Unmarshal(data[claimed], &claim) // nobody wins a damaged claim
	// Some proxies answer every request with a page of their own. That must not end a pact, or stand for one.
	return Standing{
		Known: isRecord(data[begun]), Ended: isRecord(data[ended]), Claimed: isClaimed, Claimant: claim.By, Token: claim.Token,
		At: lineage.ParsePoint(claim.At),
	}, nil
}

func isRecord(data []byte) bool {
	var r record
	return json.Unmarshal(data, &r) == nil && r.Says != ""
}
