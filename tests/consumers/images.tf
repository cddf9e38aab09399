# The configuration that test_opentofu.py applies: Alice makes three images and shares one with Bob.

variable "accounts" { type = map(map(string)) }
variable "bob_project" { type = string }
variable "file" { type = string }
variable "url" { type = string }
variable "image" {
  type = object({ name = string, tags = list(string), properties = map(string) })
}

provider "openstack" {
  auth_url    = var.accounts.alice.auth_url
  user_name   = var.accounts.alice.username
  password    = var.accounts.alice.password
  tenant_name = var.accounts.alice.project_name
  domain_name = "Default"
}

provider "openstack" {
  alias       = "bob"
  auth_url    = var.accounts.bob.auth_url
  user_name   = var.accounts.bob.username
  password    = var.accounts.bob.password
  tenant_name = var.accounts.bob.project_name
  domain_name = "Default"
}

resource "openstack_images_image_v2" "uploaded" {
  name             = var.image.name
  local_file_path  = var.file
  container_format = "bare"
  disk_format      = "qcow2"
  min_ram_mb       = 512
  visibility       = "shared"
  tags             = var.image.tags
  properties       = var.image.properties

  # Provider 1.31 takes `stores`, which Glance with several stores shows too, for a property that the user has set.
  lifecycle {
    ignore_changes = [properties["stores"]]
  }
}

resource "openstack_images_image_v2" "imported" {
  count            = 2
  name             = "tofu imported"
  image_source_url = var.url
  web_download     = true
  container_format = "bare"
  disk_format      = "qcow2"
  tags             = ["tofu", "copy-${count.index}"]
}

resource "openstack_images_image_access_v2" "offer" {
  image_id  = openstack_images_image_v2.uploaded.id
  member_id = var.bob_project
}

resource "openstack_images_image_access_accept_v2" "accept" {
  provider = openstack.bob
  image_id = openstack_images_image_access_v2.offer.image_id
  status   = "accepted"
}

data "openstack_images_image_v2" "second" {
  name       = openstack_images_image_v2.imported[1].name
  tag        = "copy-1"
  visibility = "private"
  size_min   = 1
}

output "uploaded" { value = openstack_images_image_v2.uploaded.id }
output "imported" { value = openstack_images_image_v2.imported[*].id }
output "found" { value = data.openstack_images_image_v2.second.id }
