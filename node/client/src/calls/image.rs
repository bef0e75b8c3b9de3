//! `ImageService`, and the unary call of `BlobService`.

use sandkeeper_proto::v1;

use super::change;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::versions::IMAGES;

impl Client {
    pub(crate) async fn require_images(&self) -> Result<(), ClientError> {
        self.require_version(IMAGES, "storing or building images in the cluster").await
    }

    /// Reports which of the blobs the namespace has, and keeps them as if they had just been uploaded.
    pub async fn keep_blobs(
        &self,
        request: v1::KeepBlobsRequest,
    ) -> Result<v1::KeepBlobsResponse, ClientError> {
        self.require_images().await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Gives a name to an uploaded manifest or index, replacing any image of that name.
    pub async fn put_image(&self, request: v1::PutImageRequest) -> Result<v1::PutImageResponse, ClientError> {
        self.require_images().await?;
        change!(self, Kind::SHORT, request)
    }

    /// Returns the cluster image that a create in the namespace would use.
    pub async fn get_image(
        &self,
        target: v1::ImageRef,
        read: v1::ReadOptions,
    ) -> Result<v1::GetImageResponse, ClientError> {
        self.require_images().await?;
        self.unary(Kind::SHORT, &v1::GetImageRequest { r#ref: Some(target), read: Some(read) }).await
    }

    /// Returns one page of images.
    pub async fn list_images_page(
        &self,
        request: v1::ListImagesRequest,
    ) -> Result<v1::ListImagesResponse, ClientError> {
        self.require_images().await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Lists images, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_images(
        &self,
        request: v1::ListImagesRequest,
    ) -> Result<v1::ListImagesResponse, ClientError> {
        self.require_images().await?;
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.images, &mut page.next_page_token),
        )
        .await
    }

    /// Deletes a name. The content stays while another name, a sandbox, a disk or a template uses it.
    pub async fn delete_image(
        &self,
        request: v1::DeleteImageRequest,
    ) -> Result<v1::DeleteImageResponse, ClientError> {
        self.require_images().await?;
        change!(self, Kind::SHORT, request)
    }

    /// Lets all namespaces use an image, or stops that.
    pub async fn share_image(
        &self,
        request: v1::ShareImageRequest,
    ) -> Result<v1::ShareImageResponse, ClientError> {
        self.require_images().await?;
        change!(self, Kind::SHORT, request)
    }

    /// Deletes the namespace's finished builds and unused blobs before they expire.
    pub async fn prune_images(
        &self,
        request: v1::PruneImagesRequest,
    ) -> Result<v1::PruneImagesResponse, ClientError> {
        self.require_images().await?;
        self.unary(Kind::LONG, &request).await
    }
}
