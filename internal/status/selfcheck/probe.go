package selfcheck

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"net/url"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/net/http2"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// In this package a probe is a new connection that ends as soon as the server has answered. The kernel completes a TCP handshake even for a server that
// accepts nothing, so a dial alone proves too little. A probe ends before gRPC sees it. So it is in no metric, and causes no warning.
//
// A slow answer is not a missing one. A probe is late if it has run out of time after it has connected, or while it waits for DNS.
// A late probe leaves the result unknown, and is no fault of its URL.

const (
	// probeTimeout limits both attempts at one URL. It leaves a status the time to examine a failure.
	probeTimeout = 2 * time.Second
	// longProbeTimeout is for the regular checks of a URL whose last probe was late. Beyond that time an answer counts as missing.
	longProbeTimeout = 8 * time.Second
	// A process is starved if pauses of pulseInterval overrun by starvedAfter in all, during one round of probes.
	pulseInterval, starvedAfter = 50 * time.Millisecond, probeTimeout / 4
	// probePause is the time between the attempts. A server that stops or starts can fail the first in any way.
	probePause = 100 * time.Millisecond
	// proxyDelay is how long greet withholds its SETTINGS.
	proxyDelay = 500 * time.Millisecond
	// probeInterval is how long the regular checks rely on probes that have found no fault.
	probeInterval = 2 * time.Minute
)

var (
	errNotGRPC = errors.New("the response is not gRPC")
	errAtLimit = errors.New("the server has as many connections as its limit of open files allows")

	probesCutShort = condition.Evidence{State: condition.NotKnown, Text: "the test of new connections has not finished in time"}
)

// probeRound is one round of probes.
type probeRound[T any] struct {
	machine machine.Machine
	// within limits both attempts at a target.
	within time.Duration
	probe  func(context.Context, T) error
}

// run probes all targets at once, and returns an error or nil for each. It returns false if the errors mean nothing, because the caller
// or this process has had too little time.
func (r probeRound[T]) run(caller context.Context, targets []T) (errs []error, ok bool) {
	errs = make([]error, len(targets))
	lost := measureStarving(caller, r.machine)
	ctx, cancel := context.WithTimeout(caller, r.within)
	defer cancel()
	var all sync.WaitGroup
	for i, target := range targets {
		all.Go(func() {
			if errs[i] = r.probe(ctx, target); errs[i] != nil && wait.Sleep(ctx, probePause) {
				if again := r.probe(ctx, target); !timedOut(again) { // the second attempt may have had too little time
					errs[i] = again
				}
			}
		})
	}
	all.Wait()
	// A lack of CPU time can make a probe late, or make the other side hang up. It explains a dial that timed out only if no probe succeeded.
	explained := func(err error) bool { return late(err) || hungUp(err) || timedOut(err) && !slices.Contains(errs, nil) }
	starved := lost() >= starvedAfter && slices.ContainsFunc(errs, explained)
	return errs, !starved && !outOfTime(caller)
}

// measureStarving returns a function that ends the measurement, and returns the time that this process has waited for a CPU.
func measureStarving(ctx context.Context, m machine.Machine) (lost func() time.Duration) {
	ctx, cancel := context.WithCancel(ctx)
	last, total := time.Now(), make(chan time.Duration, 1)
	go func() {
		var sum time.Duration
		for running := true; running; {
			running = wait.Sleep(ctx, pulseInterval)
			m.Yield()
			now := time.Now()
			sum += max(now.Sub(last)-pulseInterval, 0)
			last = now
		}
		total <- sum
	}()
	return func() time.Duration {
		cancel()
		return <-total
	}
}

// failedDial returns the error of a probe that has not connected, or nil.
func failedDial(err error) *net.OpError {
	if failed, ok := errors.AsType[*net.OpError](err); ok && failed.Op == "dial" {
		return failed
	}
	return nil
}

func failedLookup(err error) *net.DNSError {
	lookup, _ := errors.AsType[*net.DNSError](err)
	return lookup
}

// late reports whether a probe may only have been too impatient.
func late(err error) bool {
	return timedOut(err) && (failedDial(err) == nil || failedLookup(err) != nil)
}

// lateProbe returns the evidence of a late probe.
func lateProbe(target string) condition.Evidence {
	return condition.Evidence{State: condition.NotKnown, Text: "a new connection to " + target + " is slow"}
}

// outOfTime reports whether ctx has ended. A dial can notice the deadline a moment before ctx.Err does.
func outOfTime(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() != nil || ok && time.Until(deadline) <= 0
}

// sparingly returns a proof that repeats good evidence with Light effort, for probeInterval or until the result of state changes.
func sparingly(prove func(context.Context) condition.Evidence, state func() string) condition.Proof {
	var last condition.Evidence
	var lastState string
	var at time.Time
	return func(ctx context.Context, effort condition.Effort) condition.Evidence {
		now := state()
		if effort == condition.Full || !last.State.Well() || now != lastState || time.Since(at) >= probeInterval {
			last, lastState, at = prove(ctx), now, time.Now()
		}
		return last
	}
}

// greet sends the preface of HTTP/2, and waits for the server's SETTINGS. Keelson sends them at once. A proxy may first want the client's.
func greet(ctx context.Context, conn net.Conn) error {
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })()
	_, _ = io.WriteString(conn, http2.ClientPreface) // the read has the better error: a TLS alert
	defer time.AfterFunc(proxyDelay, func() { _ = http2.NewFramer(conn, nil).WriteSettings() }).Stop()
	header, err := http2.ReadFrameHeader(conn)
	if err == nil && header.Type != http2.FrameSettings {
		return errNotGRPC
	}
	return err
}

// peekCertificate begins a TLS handshake, and hangs up when it has the server's certificate. So it needs no client certificate.
func peekCertificate(ctx context.Context, conn net.Conn, serverName string) (leaf *x509.Certificate, _ error) {
	config := &tls.Config{ServerName: serverName, NextProtos: []string{"h2"}, InsecureSkipVerify: true} // no data follow
	for _, suite := range append(tls.CipherSuites(), tls.InsecureCipherSuites()...) {
		config.CipherSuites = append(config.CipherSuites, suite.ID) // --cipher-suites may name any
	}
	config.VerifyConnection = func(state tls.ConnectionState) error {
		leaf = state.PeerCertificates[0]
		// The server would log an alert, or the reset that unread bytes cause.
		if half, ok := conn.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
			_ = conn.SetDeadline(time.Now().Add(probePause))
			_, _ = io.Copy(io.Discard, conn)
		}
		conn.Close()
		return net.ErrClosed
	}
	if err := tls.Client(conn, config).HandshakeContext(ctx); leaf == nil {
		return nil, err
	}
	return leaf, nil
}

func hungUp(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, syscall.ECONNRESET)
}

func timedOut(err error) bool {
	failure, ok := errors.AsType[net.Error](err)
	return ok && failure.Timeout()
}

func outOfFiles(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) || errors.Is(err, errAtLimit)
}

// describeProbe returns the error of a probe. It omits the source port, because a condition is logged whenever its text changes.
func describeProbe(err error) string {
	if lookup := failedLookup(err); lookup != nil {
		return "DNS gives no address for " + lookup.Name
	}
	switch errno, ok := errors.AsType[syscall.Errno](err); {
	case hungUp(err):
		return "the other side closes the connection"
	case late(err):
		return "the other side takes the connection, but never responds"
	case timedOut(err):
		return "nothing responds"
	case ok:
		return errno.Error()
	}
	return err.Error()
}

// withoutSecrets returns a list of URLs without their users, passwords and queries.
func withoutSecrets(urls ...string) string {
	var all []string
	for _, text := range urls {
		u, err := url.Parse(text)
		if err != nil {
			return "a malformed URL"
		}
		u.User, u.RawQuery, u.Fragment = nil, "", ""
		all = append(all, u.String())
	}
	return remedy.List(all)
}

// urlUnusable returns the condition for a failed probe.
func urlUnusable(target string, err error) condition.Condition {
	c := condition.Condition{Name: condition.URLUnusable, Text: "a new connection to " + target + " fails: " + describeProbe(err)}
	if outOfFiles(err) {
		c.Plan = remedy.Do(remedy.RaiseLimit(), remedy.Restart()).OrIf("clients hold connections that they do not need", remedy.StopOther("those clients"))
	}
	return c
}
