// Package drivers replaces kine's package of the same name. It has only the types that endpoint.Config needs.
package drivers

// PeerConfig configures kine's storage driver "t4". Keelson ignores it.
type PeerConfig struct{ BindAddress, AdvertiseAddress string }

// S3Config configures kine's storage driver "t4". Keelson ignores it.
type S3Config struct {
	Bucket, Folder, Endpoint, Region, AccessKey, SecretKey, SessionToken, Profile, CABundle string
}
