package trust

import (
	"crypto/rand"
	"encoding/base32"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"net"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
)

// A token is tokenPrefix, and then these bytes in base 32:
//
//	secret (16) | for each member: its key's fingerprint (16), the address's length (1), host:port | CRC-32 of all that (4)
//
// It has only letters and digits, so that a double click selects it, and no shell changes it.
const (
	tokenPrefix = "keelson1"
	secretBytes = 16
	maxAddress  = 255
	// MaxTokenText limits the text in which ParseToken looks for a token.
	MaxTokenText = 64 << 10
)

var (
	tokenEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)
	// tokenStart finds the version of a token. The run of letters after it tells a token from a name such as keelson1.
	tokenStart = regexp.MustCompile(`keelson([0-9])[a-z2-7]{16}`)
)

// Token is an invitation as the newcomer gets it.
type Token struct {
	Secret [secretBytes]byte
	// Members has the inviting member first.
	Members []Contact
}

// Contact says where a machine answers, and with which key.
type Contact struct{ Address, KeyID string }

// Encode returns the token as text. The type has no method String, so that no log line shows a secret by accident.
func (t Token) Encode() string {
	data := t.Secret[:]
	for _, m := range t.Members {
		data, _ = hex.AppendDecode(data, []byte(m.KeyID))
		data = append(append(data, byte(len(m.Address))), m.Address...)
	}
	return tokenPrefix + tokenEncoding.EncodeToString(binary.BigEndian.AppendUint32(data, crc32.ChecksumIEEE(data)))
}

var errDamagedToken = errors.New("the token is cut off or mistyped: copy the whole line that keelson member invite has printed")

// ParseToken finds a token in a text, such as the pasted line "keelson join TOKEN" or the content of a file. It accepts either case
// and wrapped lines. No error quotes the text.
func ParseToken(text string) (Token, error) {
	if len(text) > MaxTokenText {
		return Token{}, fmt.Errorf("the text has more than %d bytes, so it is no token", MaxTokenText)
	}
	text = strings.ToLower(text)
	found := tokenStart.FindAllStringSubmatchIndex(text, -1)
	switch {
	case len(found) == 0:
		return Token{}, errors.New("this is no token: a token begins with " + tokenPrefix + ", and keelson member invite prints one on a member")
	case !strings.HasPrefix(text[found[0][0]:], tokenPrefix):
		return Token{}, errors.New("the token is of another release: install the same version of Keelson as on the members")
	}
	for _, other := range found[1:] {
		if strings.HasPrefix(text[other[0]:], tokenPrefix) && text[other[0]:other[1]] != text[found[0][0]:found[0][1]] {
			return Token{}, errors.New("the text has several tokens: give only one")
		}
	}
	// The token may be wrapped, and words may follow it. So it ends at the first gap at which the checksum holds.
	var letters string
	isGap := func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune(`"'\`+"`.,", r) }
	for part := range strings.FieldsFuncSeq(text[found[0][3]:], isGap) {
		if letters += part; tokenEncoding.DecodedLen(len(letters)) > secretBytes+tokenMembers*(fingerprintBytes+1+maxAddress)+crc32.Size {
			break
		}
		if t, ok := decodeToken(letters); ok {
			return t, nil
		}
	}
	return Token{}, errDamagedToken
}

func decodeToken(letters string) (t Token, ok bool) {
	data, err := tokenEncoding.DecodeString(letters)
	end := len(data) - crc32.Size
	if err != nil || end < secretBytes || crc32.ChecksumIEEE(data[:end]) != binary.BigEndian.Uint32(data[end:]) {
		return t, false
	}
	copy(t.Secret[:], data)
	for rest := data[secretBytes:end]; len(rest) > 0; {
		const head = fingerprintBytes + 1
		if len(rest) < head || len(rest) < head+int(rest[head-1]) {
			return t, false
		}
		next := head + int(rest[head-1])
		m := Contact{Address: string(rest[head:next]), KeyID: hex.EncodeToString(rest[:fingerprintBytes])}
		if _, _, err := net.SplitHostPort(m.Address); err != nil || (Address{ClientURL: "https://" + m.Address}).Check() != nil {
			return t, false
		}
		t.Members, rest = append(t.Members, m), rest[next:]
	}
	return t, len(t.Members) > 0
}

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
