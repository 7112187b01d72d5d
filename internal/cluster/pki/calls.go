package pki

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// Protocol is the name by which a TLS client asks for these calls.
const Protocol = "keelson-pki/1"

const (
	// connectTimeout limits a connection and its handshake. callTimeout limits a whole call, which may wait for an election.
	connectTimeout, callTimeout = 3 * time.Second, 20 * time.Second
	// maxMessage limits a message between machines, and maxStrangerMessage the request of a newcomer.
	maxMessage, maxStrangerMessage = 16 << 20, 128 << 10
)

// request has exactly one field. A request with an Introduction is followed by another.
type request struct {
	Introduction []trust.Voucher `json:"introduction,omitempty"`

	Join     *joinRequest     `json:"join,omitempty"`
	Exchange *exchangeRequest `json:"exchange,omitempty"`
	Read     bool             `json:"read,omitempty"`
	Swap     *swapRequest     `json:"swap,omitempty"`
	Describe *Question        `json:"describe,omitempty"`
}

// The steps of a join.
const (
	stepCheck  = "check"
	stepClaim  = "claim"
	stepEnroll = "enroll"
)

type joinRequest struct {
	Step   string `json:"step"`
	Secret []byte `json:"secret"`
	// Machine must have the certificate of the connection.
	Machine trust.Machine `json:"machine"`
	// OnlyLost is Newcomer.OnlyLost.
	OnlyLost bool `json:"only_lost,omitempty"`
	// ProbePorts asks the member to try the newcomer's ports, so that a firewall shows before the token is used up.
	ProbePorts bool `json:"knock,omitempty"`
}

// exchangeRequest has the caller's record, or only its fingerprint. The response has the server's record if that differs.
type exchangeRequest struct {
	Record      string `json:"record,omitempty"`
	Fingerprint string `json:"fingerprint,omitempty"`
	Report      bool   `json:"report,omitempty"`
}

type swapRequest struct {
	Old string `json:"old"`
	New string `json:"new"`
}

type response struct {
	Error string `json:"error,omitempty"`
	// Unavailable is set if the server has done nothing, and another one may do better. Evicted is set if the caller was evicted.
	Unavailable bool `json:"unavailable,omitempty"`
	Evicted     bool `json:"evicted,omitempty"`

	// Record is the server's copy, and Logged the log's.
	Record  string `json:"record,omitempty"`
	Logged  string `json:"logged,omitempty"`
	Swapped bool   `json:"swapped,omitempty"`

	Report   *Report  `json:"report,omitempty"`
	Outlook  *Outlook `json:"outlook,omitempty"`
	Settings []byte   `json:"settings,omitempty"`

	Description *Description `json:"description,omitempty"`
}

// unavailable marks the error of a call that has had no effect, and may succeed later or elsewhere.
type unavailable struct{ error }

func (u unavailable) Unwrap() error { return u.error }

// busy marks an unavailable server that has answered.
type busy struct{ error }

func isUnavailable(err error) bool { return errors.As(err, new(unavailable)) }

// ErrEvicted means that this machine was removed for good.
var ErrEvicted = errors.New("this machine was evicted from its cluster")

var (
	errOtherKey  = errors.New("the server there has another key than the one that was expected, so nothing was sent to it")
	errNoAnswer  = errors.New("the connection was closed without a response")
	errNotKeeper = errors.New("the server there was not set up by keelson init or keelson join, so nothing was sent to it")
)

// call makes one call. It sends the request only to a server that has proved the contact's key, because the request may have the secret of
// a token.
func (id *identity) call(ctx context.Context, to trust.Contact, requests ...request) (*response, error) {
	conn, err := id.connect(ctx, to)
	if err != nil {
		return nil, unavailable{fmt.Errorf("%s: %w", to.Address, err)}
	}
	return converse(ctx, conn, to.Address, requests...)
}

// converse sends the requests, reads the response, and closes the connection.
func converse(ctx context.Context, conn *tls.Conn, address string, requests ...request) (*response, error) {
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	resp := new(response)
	var err error
	for _, r := range requests {
		err = errors.Join(err, json.NewEncoder(conn).Encode(r))
	}
	if err == nil {
		err = json.NewDecoder(io.LimitReader(conn, maxMessage)).Decode(resp)
	}
	switch refusal := errors.New(printable.Escape(resp.Error)); {
	case err != nil:
		return nil, fmt.Errorf("%s: %w", address, errNoAnswer)
	case resp.Evicted:
		return nil, ErrEvicted
	case resp.Unavailable:
		return nil, unavailable{busy{fmt.Errorf("%s: %w", address, refusal)}}
	case resp.Error != "":
		return nil, refusal
	}
	return resp, nil
}

func (id *identity) connect(ctx context.Context, to trust.Contact) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	raw, err := id.system.Net().Dial(ctx, new(net.Dialer), "tcp", to.Address)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{Protocol},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return id.pair(), nil },
		// The key's fingerprint takes the place of a CA and a name. The handshake still proves that the server has that key.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			if trust.KeyID(state.PeerCertificates[0]) != to.KeyID {
				return errOtherKey
			}
			return nil
		},
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		if remote, ok := errors.AsType[*net.OpError](err); ok && remote.Op == "remote error" || errors.As(err, new(tls.RecordHeaderError)) {
			return nil, fmt.Errorf("%w (%w)", errNotKeeper, err)
		}
		return nil, err
	}
	return conn, nil
}

func contactOf(m trust.Machine) trust.Contact {
	return trust.Contact{Address: m.ForMachines(), KeyID: m.ID()}
}

// ledger is the log's copy of the record, as a server or a command reaches it.
type ledger interface {
	// read returns the log's current text, and the record with all that the server knows besides.
	read(context.Context) (logged string, _ *trust.Record, _ error)
	// swap replaces the log's text, unless that has changed.
	swap(ctx context.Context, old, next string) (bool, error)
}

// change edits the log's record by compare-and-swap. So all changes have one order, and two newcomers cannot use one invitation. It calls
// edit again after a conflict, and returns the record that the log then has.
func change(ctx context.Context, l ledger, edit func(*trust.Record) error) (*trust.Record, error) {
	for {
		logged, r, err := l.read(ctx)
		if err != nil {
			return nil, err
		}
		if err := edit(r); err != nil {
			return nil, err
		}
		next := r.Encode()
		if next == logged {
			return r, nil
		}
		if swapped, err := l.swap(ctx, logged, next); err != nil || swapped {
			return r, err
		}
	}
}
