package etcdv3

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"runtime"
	"sync"

	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// passwords hashes and verifies passwords. Each operation uses a CPU for tens of milliseconds. So a queue limits how many
// operations run at once, which keeps one CPU free for other work. Each user has only one place in the queue. This stops
// a user with many concurrent logins from delaying other users.
//
// Each user's last correct password is cached, because etcdctl logs in for each command. The cache holds only an HMAC, whose key
// never leaves the process.
type passwords struct {
	turns chan struct{}
	key   [32]byte
	// These two are set with Shared.Share.
	fair    *slots
	maxCost int

	mu    sync.Mutex
	users map[string]*userQueue
	right map[string]code
}

// userQueue holds the waiting logins of one user. Only one of them at a time enters the shared queue.
type userQueue struct {
	taken   chan struct{}
	waiting int
}

type code [sha256.Size]byte

// maxCodes bounds the cache of correct passwords. A full cache is cleared.
const maxCodes = 10_000

func newPasswords() *passwords {
	p := &passwords{turns: make(chan struct{}, max(runtime.GOMAXPROCS(0)-1, 1)), users: map[string]*userQueue{}, right: map[string]code{}}
	_, _ = rand.Read(p.key[:]) // it never fails
	return p
}

func (p *passwords) turn(ctx context.Context, user string, fn func()) error {
	p.mu.Lock()
	own := p.users[user]
	if own == nil {
		own = &userQueue{taken: make(chan struct{}, 1)}
		p.users[user] = own
	}
	own.waiting++
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if own.waiting--; own.waiting == 0 {
			delete(p.users, user)
		}
	}()
	if p.fair != nil {
		return within(ctx, fn, own.taken, p.fair.own, p.fair.shared)
	}
	return within(ctx, fn, own.taken, p.turns)
}

// hash returns the hash of a user's new password. The returned errors do not contain the password.
func (p *passwords) hash(ctx context.Context, user, password string, cost int) (hashed []byte, err error) {
	if terr := p.turn(ctx, user, func() { hashed, err = bcrypt.GenerateFromPassword([]byte(password), cost) }); terr != nil {
		return nil, terr
	}
	return hashed, err
}

func (p *passwords) matches(ctx context.Context, user, password string, hash []byte) (right bool, err error) {
	h := hmac.New(sha256.New, p.key[:])
	h.Write(hash) // the hash has a fixed length, so no separator is needed
	h.Write([]byte(password))
	sum := code(h.Sum(nil))
	p.mu.Lock()
	known, ok := p.right[user]
	p.mu.Unlock()
	if ok && hmac.Equal(known[:], sum[:]) {
		return true, nil
	}
	if cost, _ := bcrypt.Cost(hash); p.fair != nil && cost > p.maxCost {
		return false, status.Errorf(codes.FailedPrecondition,
			"keelson: this user's password was hashed with cost %d, and this host checks up to %d: set the password again, or raise the host's --bcrypt-cost", cost, p.maxCost)
	}
	err = p.turn(ctx, user, func() { right = bcrypt.CompareHashAndPassword(hash, []byte(password)) == nil })
	if right {
		p.mu.Lock()
		defer p.mu.Unlock()
		if len(p.right) >= maxCodes {
			clear(p.right)
		}
		p.right[user] = sum
	}
	return right, err
}
