package standby

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// testSlowDownload holds a download while the source grows. The standby must give it up, and try again later.
func testSlowDownload(t *testing.T, e etcd) {
	const quota, valueBytes = 48 << 20, 512 << 10
	source := connect(t, launch.Run(t, launch.Options{Binary: e.binary(t, "etcd"), Flags: []string{fmt.Sprint("--quota-backend-bytes=", quota)}}))
	value := strings.Repeat("v", valueBytes)
	for i := range 32 { // more than the buffers of a connection hold
		source.put(fmt.Sprint("large", i), value)
	}
	source.put("small", "")
	inUse := func() int64 {
		status, err := source.client.Status(limited(t), source.URL())
		assert.OK(t, err)
		return status.DbSizeInUse
	}
	await.Until(t, "etcd's commit", func() bool { return inUse() > 32*valueBytes })
	limit := (inUse() + quota) / 2

	slow, resume := holdAfter(t, source.URL(), 1<<20)
	standby := connect(t, launch.Prepare(t, launch.Options{Name: "standby", Flags: []string{"--standby-of=" + slow}}))
	standby.start()
	standby.awaitStatus("has downloaded")
	for inUse() <= limit+valueBytes {
		for range 3 { // few compactions, so that the download's deadline does not come first
			source.put(fmt.Sprint("more", source.revision()), value)
		}
		source.compact(source.revision())
	}
	standby.awaitStatus("used up half of its free quota")
	source.deletePrefix("more")
	source.compact(source.revision())
	source.put("small", "")
	resume()
	standby.awaitEqualHash(source)
}

// holdAfter forwards connections to a URL. The first one that has carried so many bytes back stops, until resume is called.
func holdAfter(t *testing.T, url string, bytes int) (proxyURL string, resume func()) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	assert.OK(t, err)
	held, resume := context.WithCancel(t.Context())
	var taken atomic.Bool
	r := relay.Relay{
		Dial: func(ctx context.Context) (net.Conn, error) {
			out, err := relay.To(strings.TrimPrefix(url, "http://"))(ctx)
			if err != nil {
				return nil, err
			}
			return out, out.(*net.TCPConn).SetReadBuffer(256 << 10) // the kernel would grow it until it holds the whole snapshot
		},
		Before: func(_ context.Context, p relay.Piece) {
			if p.Response && p.Reaches(bytes) && !taken.Swap(true) {
				<-held.Done()
			}
		},
	}
	r.Start(t, l)
	return "http://" + l.Addr().String(), resume
}
