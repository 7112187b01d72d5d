package witness

import (
	"fmt"

	"github.com/keelson-io/keelson/internal/backup/destination"
)

// Open returns the place at a destination. It does not access the place, which may hang or be unmounted.
func Open(d destination.Destination) (Backend, error) {
	if !d.InBucket() {
		return NewDir(d.Absolute().Dir()), nil
	}
	target, err := d.OpenTarget()
	if err != nil {
		return nil, err
	}
	client, ok := target.(BucketClient)
	if !ok {
		return nil, fmt.Errorf("%s cannot be a witness: its client lacks the conditional writes of backup.S3", target)
	}
	return NewBucket(client), nil
}
