package backup

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"
)

// This file finds a bucket's region. minio asks with GetBucketLocation, and assumes us-east-1 if a policy denies that. The bucket
// then refuses each request, but names its region.

// regionalClient is a client with the region that it was made for. That is empty if minio asks for it.
type regionalClient struct {
	*minio.Client
	region string
}

// givenRegion returns the region of the options or of the endpoint, or "".
func (s *S3) givenRegion() string { return cmp.Or(s.o.Region, s3utils.GetRegionFromURL(*s.endpoint)) }

// region returns the region that was given or learned, or "".
func (s *S3) region() string {
	learned, _ := s.learnedRegion.Load().(string)
	return cmp.Or(s.givenRegion(), learned)
}

// inRegion is like send, but calls do again if the bucket has refused it and named a new region.
func (s *S3) inRegion(do func(*minio.Client) error) error {
	moved, err := s.send(do)
	if moved {
		_, err = s.send(do)
	}
	return err
}

// send calls do with a client. It reports whether do's error has named a region that later clients will use instead.
func (s *S3) send(do func(*minio.Client) error) (moved bool, _ error) {
	c, err := s.client()
	if err != nil {
		return false, err
	}
	err = do(c.Client)
	refusal, _ := errors.AsType[minio.ErrorResponse](err)
	status := refusal.StatusCode
	switch {
	case refusal.Region == "", refusal.Region == c.region, status < http.StatusMultipleChoices, status > http.StatusForbidden:
		return false, err
	case s.givenRegion() == "":
		s.learnedRegion.Store(refusal.Region)
		return true, err
	case status == http.StatusForbidden: // some servers accept any region, and name theirs in every error
		return false, err
	}
	return false, fmt.Errorf("%w (the bucket is in the region %q, not %q: check --backup-s3-region, AWS_REGION and the endpoint)", err, refusal.Region, c.region)
}
