package cluster_test

import (
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/sim/simbucket"
)

// bucketWitness is an S3 server with faults that a test turns on.
type bucketWitness struct {
	*simbucket.Bucket
	// With testsFirst the server tests If-None-Match before it reads the body, and never again. SeaweedFS 4.09 does that.
	testsFirst, down atomic.Bool
}

func (b *bucketWitness) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if b.down.Load() {
		panic(http.ErrAbortHandler)
	}
	if b.testsFirst.Load() && !slices.Contains(b.Names(), strings.TrimPrefix(r.URL.Path, "/witness/")) {
		r.Header.Del("If-None-Match")
	}
	b.Bucket.ServeHTTP(w, r)
}

func siteWithBucket(t *testing.T) (*nt.Site, *bucketWitness) {
	b := &bucketWitness{Bucket: simbucket.New("witness")}
	l, server := bubble.Listen(t, "127.0.0.1:0"), &http.Server{Handler: b}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })
	client, err := destination.OpenS3(destination.S3Options{
		Bucket: "witness", Endpoint: "http://" + l.Addr().String(), Machine: bubble.Machine(t), Credentials: destination.StaticKeys("id", "secret", ""),
	})
	assert.OK(t, err)
	return nt.NewSite(t, 2, "--witness="+nt.Bucket(t, client)), b
}

func TestWitnessThatLetsTwoWin(t *testing.T) {
	const why = "if requests overlap"
	bubble.Each(t, map[string]func(*testing.T){
		"a new server refuses it": func(t *testing.T) {
			s, b := siteWithBucket(t)
			b.testsFirst.Store(true)
			s.Start(0)
			s.AwaitLog(0, "the server has exited")
			s.AwaitLog(0, why)
		},
		"a pair that has it serves, and claims nothing": func(t *testing.T) {
			s, b := siteWithBucket(t)
			s.Found().Put(0, "first")
			awaitWholePair(s)
			b.down.Store(true) // so the pact stays open
			crashWith(t, s)
			b.testsFirst.Store(true)
			b.down.Store(false)
			s.Start(0)
			s.AwaitCondition(condition.AwaitsPartner, 1, 0)
			time.Sleep(10 * time.Second)
			s.NeverLogged("runs without its partner", 0)
			s.Start(1)
			s.Put(1, "second")
			s.AwaitCondition(condition.WitnessFailing, 1, 0, 1)
			s.AwaitCondition(condition.NoFailover, 1, 0, 1)
			s.AwaitLog(1, why)
			s.WantKeys("first second", 0, 1)
		},
	})
}
