package simnet

import (
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// pair is a connection from host a to host b.
type pair struct {
	*testing.T
	net            *Net
	a, b           *Process
	client, server net.Conn
}

func withPair(t *testing.T, test func(pair)) {
	simtime.Test(t, func(t *testing.T) {
		n := New(1)
		p := pair{T: t, net: n, a: n.Host("a").Start(), b: n.Host("b").Start()}
		l, err := p.b.Listen(t.Context(), nil, "tcp", "0.0.0.0:80")
		p.want(err, nil)
		p.client, err = p.a.Connect(t.Context(), "b:80")
		p.want(err, nil)
		p.server, err = l.Accept()
		p.want(err, nil)
		test(p)
	})
}

func (p pair) want(got, want error) {
	p.Helper()
	if !errors.Is(got, want) {
		p.Fatalf("got the error %v, want %v", got, want)
	}
}

// reads checks all that arrives within ten seconds. A nil error stands for a clean end.
func (p pair) reads(c net.Conn, text string, end error) {
	p.Helper()
	c.SetDeadline(time.Now().Add(10 * time.Second))
	got, err := io.ReadAll(c)
	if p.want(err, end); string(got) != text {
		p.Fatalf("read %q, want %q", got, text)
	}
}

func TestOneWayCutLosesNothing(t *testing.T) {
	withPair(t, func(p pair) {
		p.net.Delay(p.a.host, p.b.host, time.Second)
		end := p.net.Cut(p.a.host, p.b.host)
		for _, digit := range "0123456789" {
			io.WriteString(p.client, string(digit))
		}
		io.WriteString(p.server, "back")
		p.reads(p.server, "", os.ErrDeadlineExceeded)
		p.reads(p.client, "back", os.ErrDeadlineExceeded)
		p.a.Kill()
		time.AfterFunc(time.Second, end)
		p.reads(p.server, "0123456789", nil)
	})
}

func TestPowerCutIsSilent(t *testing.T) {
	withPair(t, func(p pair) {
		p.b.CutPower()
		io.WriteString(p.client, "x")
		p.reads(p.client, "", os.ErrDeadlineExceeded)
		p.b.host.Start()
		p.reads(p.client, "", syscall.ECONNRESET)
		_, err := p.a.Connect(p.Context(), "b:80")
		p.want(err, syscall.ECONNREFUSED)
		_, err = p.b.Connect(p.Context(), "a:80")
		p.want(err, syscall.ENETUNREACH)
	})
}

func TestPauseHoldsAndResetLoses(t *testing.T) {
	withPair(t, func(p pair) {
		end := p.b.Pause()
		io.WriteString(p.server, "held")
		p.reads(p.client, "", os.ErrDeadlineExceeded)
		end()
		p.reads(p.client, "held", os.ErrDeadlineExceeded)
		io.WriteString(p.server, "lost")
		p.net.Reset(p.a.host, p.b.host)
		p.reads(p.client, "", syscall.ECONNRESET)
	})
}

func TestDNS(t *testing.T) {
	withPair(t, func(p pair) {
		p.a.host.SetDNS(DNS{Delay: 2 * time.Second, Stale: map[string]*Host{"c": p.b.host}})
		if _, err := p.a.Dial(p.Context(), &net.Dialer{Timeout: time.Second}, "tcp", "b:80"); !os.IsTimeout(err) {
			p.Errorf("a slow look-up gives %v, want a timeout", err)
		}
		_, err := p.a.Connect(p.Context(), "c:80")
		p.want(err, nil)
	})
}
