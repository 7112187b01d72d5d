// Package token issues and verifies login tokens.
//
// A token contains the user name and a signature. So tokens need not be stored, and a login writes nothing.
// A token is valid on all servers that share a store. With Options.Store it is valid in that store alone.
// The signing key for simple tokens is in the log, which all these servers read. The keys for JWTs are in files.
package token

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// ErrInvalid means that a token is wrong or has expired.
var ErrInvalid = errors.New("invalid auth token")

// Provider makes and reads tokens of one kind. Its methods may be called concurrently.
type Provider interface {
	// Issue makes a token for u. It must be called only after the user's password has been checked.
	Issue(ix *mvcc.Index, u *mvcc.User) (string, error)
	// Caller returns the user that the token identifies. It returns ErrInvalid if the token is wrong or has expired.
	Caller(ix *mvcc.Index, token string) (*mvcc.Caller, error)
}

// Clock returns the time on which all servers of a store agree, whatever their own clocks say. It may ask other machines. It
// returns an error if this server has never learned that time.
type Clock func() (time.Time, error)

// Options configures a Provider.
type Options struct {
	// TTL is --auth-token-ttl.
	TTL time.Duration
	// Store is the ID of a hosted store, or "". Providers with different values refuse each other's tokens, even if their keys are equal.
	Store string
	// Clock dates simple tokens. Default: this machine's clock.
	Clock Clock
	// Logger gets a warning about options that have no effect. Default: slog.Default.
	Logger *slog.Logger
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine
}

// New returns the provider for the flag --auth-token.
func New(kind string, o Options) (Provider, error) {
	name, options, _ := strings.Cut(kind, ",")
	switch name {
	case "simple":
		// Like etcd, ignore any options after "simple".
		return newSimple(o), nil
	case "jwt":
		j, err := newJWT(options, cmp.Or(o.Logger, slog.Default()))
		if err != nil {
			return nil, err
		}
		j.store, j.machine = o.Store, o.Machine
		return j, nil
	case "":
		return none{}, nil
	}
	return nil, fmt.Errorf("the kind of token is %q: use simple or jwt", name)
}

// none is the Provider for servers whose clients all have certificates. It makes no tokens, like etcd with --auth-token="".
type none struct{}

var errNone = errors.New("auth: this server makes no tokens")

func (none) Issue(*mvcc.Index, *mvcc.User) (string, error) { return "", errNone }

func (none) Caller(*mvcc.Index, string) (*mvcc.Caller, error) { return nil, ErrInvalid }
