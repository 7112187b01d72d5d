package nodetest

import (
	"crypto/rand"
	"fmt"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
)

// buckets has the client for each name that Bucket has made up.
var buckets sync.Map

func init() {
	destination.Register("test", destination.Scheme{Open: func(d destination.Destination) (destination.Target, error) {
		name, _ := d.Bucket()
		client, ok := buckets.Load(name)
		if !ok {
			return nil, fmt.Errorf("no test has the bucket %s", d)
		}
		return client.(destination.Target), nil
	}})
}

// Bucket returns a URL for --backup-to or --witness. The servers of this process reach it through the client, until the test ends.
func Bucket(t testing.TB, client destination.Target) string {
	name := rand.Text()
	buckets.Store(name, client)
	t.Cleanup(func() { buckets.Delete(name) })
	return "test://" + name
}
