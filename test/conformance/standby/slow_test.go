package standby

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/launch"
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
		must(t, err)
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
func holdAfter(t *testing.T, url string, bytes int64) (proxyURL string, resume func()) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { l.Close() })
	held, resume := context.WithCancel(t.Context())
	first := make(chan struct{}, 1)
	first <- struct{}{}
	pass := func(in net.Conn) {
		defer in.Close()
		out, err := net.Dial("tcp", strings.TrimPrefix(url, "http://"))
		if err != nil {
			return
		}
		_ = out.(*net.TCPConn).SetReadBuffer(256 << 10) // the kernel would grow it until it holds the whole snapshot
		go func() {
			_, _ = io.Copy(out, in) // any end closes the connection
			out.Close()
		}()
		if _, err := io.CopyN(in, out, bytes); err != nil {
			return
		}
		select {
		case <-first:
			<-held.Done()
		default:
		}
		_, _ = io.Copy(in, out)
	}
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			go pass(in)
		}
	}()
	return "http://" + l.Addr().String(), resume
}
