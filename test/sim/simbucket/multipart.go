package simbucket

import (
	"encoding/xml"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
)

// upload is an incomplete upload in parts. Answers show its exported fields.
type upload struct {
	Key       string
	ID        string `xml:"UploadId"`
	Initiated time.Time
	parts     map[string]object // by number
}

func (b *Bucket) multipart(r *request) answer {
	switch u := b.uploads[r.query.Get("uploadId")]; {
	case r.query.Has("uploads") && r.method == http.MethodPost:
		b.begun++
		u = &upload{Key: r.object, ID: strconv.Itoa(b.begun), Initiated: time.Now().UTC(), parts: map[string]object{}}
		b.uploads[u.ID] = u
		return document("InitiateMultipartUploadResult", u)
	case r.query.Has("uploads"):
		return b.listUploads(r.query.Get("prefix"))
	case u == nil:
		return refusal(http.StatusNotFound, "NoSuchUpload")
	case r.method == http.MethodPut:
		part := newObject(r.body)
		u.parts[r.query.Get("partNumber")] = part
		return answer{header: part.header()}
	case r.method == http.MethodPost:
		return b.complete(u, r.body)
	case r.method == http.MethodDelete:
		delete(b.uploads, u.ID)
		return answer{status: http.StatusNoContent}
	}
	return refusal(http.StatusNotImplemented, "NotImplemented")
}

func (b *Bucket) listUploads(prefix string) answer {
	var page struct{ Upload []*upload }
	for _, id := range slices.Sorted(maps.Keys(b.uploads)) {
		if u := b.uploads[id]; strings.HasPrefix(u.Key, prefix) {
			page.Upload = append(page.Upload, u)
		}
	}
	return document("ListMultipartUploadsResult", page)
}

func (b *Bucket) complete(u *upload, body []byte) answer {
	var wanted struct {
		Numbers []string `xml:"Part>PartNumber"`
	}
	if err := xml.Unmarshal(body, &wanted); err != nil {
		return refusal(http.StatusBadRequest, "MalformedXML")
	}
	var data []byte
	for _, number := range wanted.Numbers {
		part, ok := u.parts[number]
		if !ok {
			return refusal(http.StatusBadRequest, "InvalidPart")
		}
		data = append(data, part.data...)
	}
	b.objects[u.Key] = newObject(data)
	delete(b.uploads, u.ID)
	return document("CompleteMultipartUploadResult", struct{ Bucket, Key, ETag string }{b.name, u.Key, b.objects[u.Key].etag})
}
