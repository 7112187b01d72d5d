// Package drivers replaces kine's package of the same name. It has only the types that endpoint.Config needs.
package drivers

// PeerConfig is for kine's driver t4. It has no effect.
type PeerConfig struct{ BindAddress, AdvertiseAddress string }

// S3Config is for kine's driver t4. It has no effect.
type S3Config struct {
	Bucket, Folder, Endpoint, Region, AccessKey, SecretKey, SessionToken, Profile, CABundle string
}
