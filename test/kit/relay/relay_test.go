package relay

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"net"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

func listen(tb testing.TB) net.Listener {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	assert.OK(tb, err)
	tb.Cleanup(func() { l.Close() })
	return l
}

// start starts a relay. Each call of connect returns both ends of a new connection through it.
func start(tb testing.TB, r *Relay) (connect func() (client, server *net.TCPConn)) {
	front, back := listen(tb), listen(tb)
	r.Dial = To(back.Addr().String())
	r.Start(tb, front)
	return func() (_, _ *net.TCPConn) {
		client, err := net.Dial("tcp", front.Addr().String())
		assert.OK(tb, err)
		server, err := back.Accept()
		assert.OK(tb, err)
		tb.Cleanup(func() { client.Close(); server.Close() })
		return client.(*net.TCPConn), server.(*net.TCPConn)
	}
}

func echo(c *net.TCPConn) {
	_, _ = io.Copy(c, c)
	c.Close()
}

func TestDelaysDoNotAddUp(t *testing.T) {
	const oneWay, pieces = 100 * time.Millisecond, 256
	client, server := start(t, &Relay{Delay: oneWay})()
	go echo(server)
	sent := make([]byte, pieces*pieceSize)
	rand.Read(sent)
	begin := time.Now()
	go func() {
		_, _ = client.Write(sent)
		_ = client.CloseWrite()
	}()
	got, err := io.ReadAll(client)
	if took := time.Since(begin); took < 2*oneWay || took >= pieces*oneWay {
		t.Errorf("the echo took %v, want about %v", took, 2*oneWay)
	}
	if err != nil || !bytes.Equal(got, sent) {
		t.Errorf("the echo differs: %d of %d bytes, %v", len(got), len(sent), err)
	}
}

func TestLossy(t *testing.T) {
	client, server := start(t, &Relay{Delay: time.Second, Lossy: true})()
	_, err := client.Write([]byte("last words"))
	assert.OK(t, err, client.Close())
	got, _ := io.ReadAll(server)
	assert.Equal(t, string(got), "")
}

func TestHoldAndCut(t *testing.T) {
	held := make(chan Piece, 1)
	r := &Relay{Before: func(ctx context.Context, p Piece) {
		if p.Connection == 0 && p.Response && p.Reaches(3) {
			held <- p
			<-ctx.Done()
		}
	}}
	connect := start(t, r)
	say := func(c net.Conn, text string) {
		_, err := c.Write([]byte(text))
		assert.OK(t, err)
	}
	hear := func(c net.Conn) string {
		got, _ := io.ReadAll(io.LimitReader(c, 2))
		return string(got)
	}
	first, server := connect()
	go echo(server)
	say(first, "ab")
	assert.Equal(t, hear(first), "ab")
	say(first, "cd")
	assert.Equal(t, await.Value(t, "the held piece", held), Piece{Response: true, Offset: 2, Size: 2})

	second, server := connect()
	go echo(server)
	r.CutFirst(r.Connections() - 1)
	assert.Equal(t, hear(first), "")
	say(second, "ef")
	assert.Equal(t, hear(second), "ef")
}

// BenchmarkRoundTrip shows the relay's precision on this machine. The ideal is 2 ms.
func BenchmarkRoundTrip(b *testing.B) {
	client, server := start(b, &Relay{Delay: time.Millisecond})()
	go echo(server)
	buf := make([]byte, 1)
	for b.Loop() {
		if _, err := client.Write(buf); err != nil {
			b.Fatal(err)
		}
		if _, err := client.Read(buf); err != nil {
			b.Fatal(err)
		}
	}
}
