package trust

import (
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

const (
	// MaxInvitationTime is how long an invitation may hold.
	MaxInvitationTime = time.Hour
	// clockSlack is how far the clock of the member that is asked may be behind that of the inviting one.
	clockSlack = 5 * time.Minute
	// maxInvitations is how many invitations the record keeps. The old ones stay, so that a refusal can name its cause.
	maxInvitations = 64
	// tokenMembers is how many members a token names.
	tokenMembers = 3
)

// Invitation lets one machine join.
type Invitation struct {
	// Number counts the invitations of the log's record.
	Number  int       `json:"number"`
	Made    time.Time `json:"made"`
	Expires time.Time `json:"expires"`
	// ClaimedBy is the KeyID of the newcomer. Only that newcomer may use the invitation again, as after an interrupted join.
	ClaimedBy string `json:"claimed_by,omitempty"`
	Void      bool   `json:"void,omitempty"`
}

// Invite makes an invitation on the machine with that KeyID.
func (r *Record) Invite(self string, now time.Time, holds time.Duration) (Token, error) {
	if holds < time.Second || holds > MaxInvitationTime {
		return Token{}, fmt.Errorf("an invitation can be valid for 1s to 1h, not %v", holds)
	}
	var t Token
	for _, m := range r.Staying() {
		switch at := (Contact{m.ForMachines(), m.ID()}); {
		case m.PeerURL == "":
			return Token{}, errors.New("this server cannot have other members. Servers on Postgres need no invitation: run keelson init on each, " +
				"with --datastore, and with --ca for a copy of ca-and-key.pem. A server with relaxed sync can grow after you remove that setting and restart it")
		case at.KeyID == self:
			t.Members = slices.Insert(t.Members, 0, at)
		default:
			t.Members = append(t.Members, at)
		}
	}
	t.Members = t.Members[:min(len(t.Members), tokenMembers)]
	rand.Read(t.Secret[:])
	made := Invitation{Number: 1, Made: stamp(now), Expires: stamp(now.Add(holds))}
	for _, other := range r.Invitations {
		made.Number = max(made.Number, other.Number+1)
	}
	maps.DeleteFunc(r.Invitations, func(_ string, old Invitation) bool { return old.Number <= made.Number-maxInvitations })
	r.Invitations[Fingerprint(t.Secret[:])] = made
	return t, nil
}

const inviteAgain = ". Run keelson member invite on a member for a new one"

// These errors are the refusals of a secret.
var (
	ErrWrongToken   = errors.New("the cluster does not know this token: it is wrong, or a restore has voided it" + inviteAgain)
	ErrUsedToken    = errors.New("another machine has used this token, and a token works only once" + inviteAgain)
	ErrVoidToken    = errors.New("the token is void, because a machine was evicted or replaced, or the CA was rotated" + inviteAgain)
	ErrExpiredToken = errors.New("the token has expired" + inviteAgain)
)

// Claim binds an invitation to the newcomer with that KeyID. now is the clock of the member, because the newcomer's may be unset.
func (r *Record) Claim(secret []byte, newcomer string, now time.Time) error {
	id := Fingerprint(secret)
	switch in, known := r.Invitations[id]; {
	case !known:
		return ErrWrongToken
	case in.ClaimedBy != "" && in.ClaimedBy != newcomer:
		return ErrUsedToken
	case in.Void:
		return ErrVoidToken
	case !now.Before(in.Expires), !now.Before(in.Made.Add(MaxInvitationTime)):
		return ErrExpiredToken
	case now.Before(in.Made.Add(-clockSlack)):
		return fmt.Errorf("the token was made at %s, but the member's clock shows %s: set the clocks of the members",
			in.Made.Format(time.RFC3339), now.UTC().Format(time.RFC3339))
	default:
		in.ClaimedBy = newcomer
		r.Invitations[id] = in
		return nil
	}
}

// voidInvitations is called after an eviction or a rotation, because the thief of a machine may have made invitations.
func (r *Record) voidInvitations() {
	for id, in := range r.Invitations {
		in.Void = true
		r.Invitations[id] = in
	}
}
