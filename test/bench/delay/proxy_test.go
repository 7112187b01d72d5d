package delay

import (
	"bytes"
	"crypto/rand"
	"io"
	"net"
	"sync"
	"testing"
	"time"
)

// dialEcho returns a connection through a proxy to a server that sends everything back.
func dialEcho(tb testing.TB, roundTrip time.Duration) *net.TCPConn {
	listen := func() *net.TCPListener {
		l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
		if err != nil {
			tb.Fatal(err)
		}
		tb.Cleanup(func() { l.Close() })
		return l
	}
	var running sync.WaitGroup
	tb.Cleanup(running.Wait)
	echo := listen()
	running.Go(func() {
		if c, err := echo.Accept(); err == nil {
			_, _ = io.Copy(c, c)
			c.Close()
		}
	})
	p := Proxy{Listener: listen(), Target: echo.Addr().String(), RoundTrip: roundTrip}
	running.Go(func() {
		if err := p.Run(tb.Context()); err != nil {
			tb.Error(err)
		}
	})
	c, err := net.DialTCP("tcp", nil, p.Listener.Addr().(*net.TCPAddr))
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { c.Close() })
	return c
}

func TestDelaysDoNotAddUp(t *testing.T) {
	const roundTrip, chunks = 200 * time.Millisecond, 64
	c := dialEcho(t, roundTrip)
	sent := make([]byte, chunks*chunkSize)
	rand.Read(sent)
	begin := time.Now()
	go func() {
		_, _ = c.Write(sent)
		_ = c.CloseWrite()
	}()
	got, err := io.ReadAll(c)
	if took := time.Since(begin); took < roundTrip || took >= chunks*roundTrip/2 {
		t.Errorf("the echo took %v, want about %v", took, roundTrip)
	}
	if err != nil || !bytes.Equal(got, sent) {
		t.Errorf("the echo differs: %d of %d bytes, %v", len(got), len(sent), err)
	}
}

// BenchmarkRoundTrip shows the proxy's precision on this machine. The ideal is 2 ms.
func BenchmarkRoundTrip(b *testing.B) {
	c := dialEcho(b, 2*time.Millisecond)
	buf := make([]byte, 1)
	for b.Loop() {
		if _, err := c.Write(buf); err != nil {
			b.Fatal(err)
		}
		if _, err := c.Read(buf); err != nil {
			b.Fatal(err)
		}
	}
}
