package simbucket

import (
	"bytes"
	"cmp"
	"encoding/xml"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// pageSize is the most names on a page of a listing. S3 may always send fewer than a client asks for.
const pageSize = 50

type answer struct {
	status int // 0: OK
	header http.Header
	body   []byte
}

// document returns an answer in XML.
func document(root string, content any) answer {
	var body bytes.Buffer
	if err := xml.NewEncoder(&body).EncodeElement(content, xml.StartElement{Name: xml.Name{Local: root}}); err != nil {
		panic(err) // the types are fixed
	}
	return answer{body: body.Bytes()}
}

func refusal(status int, code string) answer {
	a := document("Error", struct{ Code, Message string }{code, "the simulated bucket answers " + code})
	a.status = status
	return a
}

func (o object) header() http.Header {
	return http.Header{"Etag": {o.etag}, "Last-Modified": {o.modified.Format(http.TimeFormat)}}
}

// apply carries out a request. It holds the lock for all the functions that it calls.
func (b *Bucket) apply(r *request) answer {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch kind := r.kind(); {
	case r.bucket != b.name:
		return refusal(http.StatusNotFound, "NoSuchBucket")
	case kind == Location:
		return document("LocationConstraint", "us-east-1")
	case kind == Multipart:
		return b.multipart(r)
	case kind == List:
		return b.list(r)
	case r.object == "", len(r.query) > 0:
		return refusal(http.StatusNotImplemented, "NotImplemented")
	case kind == Put:
		if _, taken := b.objects[r.object]; taken && r.onlyNew {
			return refusal(http.StatusPreconditionFailed, "PreconditionFailed")
		}
		b.objects[r.object] = newObject(r.body)
		return answer{header: b.objects[r.object].header()}
	case kind == Delete:
		b.remove(r.object)
		return answer{status: http.StatusNoContent}
	}
	return b.get(r)
}

func (b *Bucket) get(r *request) answer {
	o, ok := b.objects[r.object]
	if !ok {
		return refusal(http.StatusNotFound, "NoSuchKey")
	}
	header := o.header()
	if r.byteRange == "" {
		return answer{header: header, body: o.data}
	}
	first, last := -1, len(o.data)
	_, _ = fmt.Sscanf(r.byteRange, "bytes=%d-%d", &first, &last) // the end may be left open
	if last = min(last, len(o.data)-1); first < 0 || first > last {
		return refusal(http.StatusRequestedRangeNotSatisfiable, "InvalidRange")
	}
	header.Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", first, last, len(o.data)))
	return answer{status: http.StatusPartialContent, header: header, body: o.data[first : last+1]}
}

type entry struct {
	Key  string
	Size int64
}

// entries returns the objects under a prefix that follow a name, in order. The caller holds the lock.
func (b *Bucket) entries(prefix, after string) (found []entry) {
	for name, o := range b.objects {
		if strings.HasPrefix(name, prefix) && name > after {
			found = append(found, entry{name, int64(len(o.data))})
		}
	}
	slices.SortFunc(found, func(a, b entry) int { return cmp.Compare(a.Key, b.Key) })
	return found
}

// list returns one page. Its token is the last name that it covers.
func (b *Bucket) list(r *request) answer {
	type folder struct{ Prefix string }
	var page struct {
		IsTruncated           bool
		NextContinuationToken string `xml:",omitempty"`
		Contents              []entry
		CommonPrefixes        []folder
	}
	prefix, delimiter := r.query.Get("prefix"), r.query.Get("delimiter")
	found := b.entries(prefix, cmp.Or(r.query.Get("continuation-token"), r.query.Get("start-after")))
	for i, e := range found {
		if len(page.Contents) == pageSize {
			page.IsTruncated, page.NextContinuationToken = true, found[i-1].Key
			break
		}
		if name, _, deeper := strings.Cut(e.Key[len(prefix):], delimiter); deeper && delimiter != "" {
			page.CommonPrefixes = append(page.CommonPrefixes, folder{prefix + name + delimiter})
		} else {
			page.Contents = append(page.Contents, e)
		}
	}
	page.CommonPrefixes = slices.Compact(page.CommonPrefixes)
	return document("ListBucketResult", page)
}
